"""What a launch waits for and says at its end. The launcher has stand-ins."""

import asyncio

import pytest

from anabranch.hook import marks
from anabranch.launch.ssh import controller
from anabranch.launch.ssh.remote.foreign_output import Cause, likely_causes
from anabranch.launch.ssh.workers.worker import WorkerState
from tests.support.network.stand_in_fleet import EPOCHS, Fleet, newest_epoch
from tests.support.planned_launch import write


class UploadingFleet(Fleet):
    """gpu2 leaves its uploads to gpu1, which needs a while for them, and then exits with `status`."""

    mark = marks.STANDS_BY
    status = 0
    has_uploaded = False

    async def _train(self, process, place, box):
        end = await super()._train(process, place, box)
        if place.name == "gpu2":
            while "gpu1" not in self._controller._job.merged_tokens:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            marks.add(str(place), self.mark)
            return end
        while not self._controller._pool.in_state(WorkerState.FINISHED):  # noqa: ASYNC110
            await asyncio.sleep(0.002)
        await asyncio.sleep(20 * controller.POLL_INTERVAL_S)
        self.has_uploaded = not process._stopping.is_set()
        return {"status": self.status}


@pytest.mark.parametrize("mark", sorted(marks.LEFT_UPLOADS))
@pytest.mark.parametrize(("status", "expected"), [(0, 0), (1, 2)])
def test_a_launch_waits_for_its_uploads_and_fails_with_them(tmp_path, monkeypatch, mark, status, expected):
    fleet = UploadingFleet(tmp_path, monkeypatch)
    monkeypatch.setattr(controller, "LATE_WORKERS_S", 0)
    fleet.mark = mark
    fleet.status = status
    assert fleet.launch() == expected, fleet.said
    assert fleet.has_uploaded
    assert newest_epoch(fleet.project, "model.pt") == EPOCHS
    assert ("have failed: gpu1 (exit status 1)" in fleet.said) == bool(status)


def traceback(error):
    return ["Traceback (most recent call last):", '  File "train.py", line 3', "    load(token, empty)", error]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (traceback("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB"), {Cause.MEMORY}),
        (traceback("EOFError: EOF when reading a line"), {Cause.TERMINAL}),
        (traceback("bdb.BdbQuit"), {Cause.TERMINAL}),
        (traceback("KeyError: 'labels'"), set()),
        (traceback("AttributeError: 'NoneType' object has no attribute 'shape'"), {Cause.FILE}),
        (traceback("GatedRepoError: 401 Client Error"), {Cause.LOGIN}),
        (traceback("ModuleNotFoundError: No module named 'flash_attn'"), {Cause.PACKAGE}),
        (["cat: rows.csv: No such file or directory"], {Cause.FILE}),
    ],
)
def test_only_the_message_of_an_error_suggests_its_cause(lines, expected):
    assert likely_causes(lines) == expected


class CrashingFleet(Fleet):
    error = ""

    async def _train(self, process, place, box):
        marks.note_join(str(place))
        for line in traceback(self.error):
            process.recent.append(line)
            process._on_line(line)
        return {"status": 1}


@pytest.mark.parametrize(("error", "count"), [("MemoryError", 0), ("KeyError: 1", 0), ("OSError: notes/a.txt", 1)])
def test_advice_about_files_comes_once_and_only_if_it_can_help(tmp_path, monkeypatch, error, count):
    fleet = CrashingFleet(tmp_path, monkeypatch)
    fleet.error = error
    write(fleet.project, "notes/a.txt")
    write(fleet.project, ".gitignore", text="notes/")
    assert fleet.launch() == 1
    assert fleet.said.count("add --send PATH") == count
    assert "have failed: gpu1 (exit status 1), gpu2 (exit status 1)" in fleet.said
