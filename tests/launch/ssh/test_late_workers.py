"""The files of a worker that has caught up count only where no other worker has them. The launcher has stand-ins."""

import asyncio

import pytest

from anabranch.hook import marks
from anabranch.hook.catch_up_files import STALE_SUFFIX
from anabranch.launch.ssh.remote import folder
from tests.support.network.stand_in_fleet import Fleet


class LateFleet(Fleet):
    """gpu2 has missed the first epoch's save. `fate` says how gpu1 ends."""

    fate = "finishes"

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.is_unchanged_loop = True
        self.commands = {}
        self._have_saved = set()

    async def _run_worker(self, process, place, start):
        if start is not None:
            self.commands[place.name] = start.script
        return await super()._run_worker(process, place, start)

    async def _train(self, process, place, box):
        end = await super()._train(process, place, box)
        project = place / folder.PROJECT
        (project / "worker.txt").write_text(place.name)
        if place.name == "gpu2":
            marks.add(str(place), marks.MISSED_PAUSES)
            marks.add(str(place), marks.DECIDES)
            (project / f"epoch_1.pt{STALE_SUFFIX}").write_text("3")
        else:
            (project / "epoch_1.pt").write_text("1")
        self._have_saved.add(place.name)
        while len(self._have_saved) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        if place.name == "gpu1" and self.fate != "finishes":
            box.is_up = self.fate != "is lost"
            return {"status": 1}
        return end


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    return LateFleet(tmp_path, monkeypatch)


def files_in(project):
    return {path.name: path.read_text() for path in project.glob("[ew]*")}


def test_a_worker_without_a_gap_has_the_result_and_each_knows_how_many_are_starting(fleet):
    assert fleet.launch() == 0
    assert files_in(fleet.project) == {"epoch_1.pt": "1", "worker.txt": "gpu1"}
    assert all("--starting=2" in command for command in fleet.commands.values())


def test_the_earlier_files_come_from_the_worker_that_has_failed(fleet):
    fleet.fate = "fails"
    assert fleet.launch() == 0, fleet.said
    assert files_in(fleet.project) == {"epoch_1.pt": "1", "worker.txt": "gpu2"}
    assert (fleet.project / ".anabranch/1/others/gpu1/worker.txt").exists()


def test_the_files_that_are_lost_with_their_machine_are_named(fleet):
    fleet.fate = "is lost"
    assert fleet.launch() == 2, fleet.said
    assert files_in(fleet.project) == {"worker.txt": "gpu2"}
    assert "epoch_1.pt cannot be had" in fleet.said
