"""Which script's weights a moved host gets, and which scripts are started again."""

from types import SimpleNamespace

from anabranch.launch.hook import host_move, late_url, marks
from anabranch.launch.ssh.host import survivors
from anabranch.launch.ssh.remote import moving_scripts


class StandInMachine:
    """Its script `dying` ends when it is asked for its weights. It also stands in for the new host."""

    name = "gpu2"
    shell = SimpleNamespace(is_connected=True)

    def __init__(self, **reports):
        self.reports = reports
        self.supplies_model = {}
        self.job = None
        self.spared = None

    def worker_path(self, name):
        return name

    async def ensure_ready(self):
        pass

    async def status(self):
        return {"job": self.job}

    async def call_remote(self, action, module, *, places, workers=(), destination=None, spared=None):
        if action == "stop":
            self.spared = spared
        for name in workers if action == "direct" else ():
            self.supplies_model[name] = destination.supplies_model
            if name == "dying":
                del self.reports[name]
            elif destination.supplies_model:
                self.job = {"step": self.reports[name][0]}
        return {name: self.reports[name] for name in workers if name in self.reports}


async def test_the_furthest_weights_that_arrive_become_the_model(monkeypatch):
    async def url_for(_):
        return "redis://new"

    monkeypatch.setattr(survivors, "SETTLE_S", 0)
    machine = StandInMachine(spare=[90, False], training=[90, True], dying=[95, True], finished=None)
    launch = SimpleNamespace(plan=SimpleNamespace(workers={"gpu2": [*machine.reports, "loading"]}))
    found = survivors.Survivors(launch, url_for)
    await found.find([machine])
    first, second, _ = found.donors()
    assert await found.hand_over(first, machine) is None
    assert await found.hand_over(second, machine) == 90
    assert machine.supplies_model == {"dying": True, "training": True}
    await found.redirect(machine)
    assert machine.supplies_model == {"dying": True, "training": True, "spare": False, "finished": False}
    assert machine.spared == ["spare", "training", "finished"]


def test_neither_a_trainer_nor_a_silent_loop_survives(tmp_path, monkeypatch):
    monkeypatch.setattr(moving_scripts, "ANSWER_S", 0.1)
    workers = {
        "trainer": [marks.TRAINED],
        "silent": [marks.OWN_CHECKPOINTS],
        "finished": [marks.OWN_CHECKPOINTS, marks.TRAINED],
    }
    for name, left in workers.items():
        (tmp_path / name).mkdir()
        for mark in (marks.RUNNING, *left):
            marks.add(str(tmp_path / name), mark)
    host_move.answer(str(tmp_path / "silent"), host_move.WeightsReport(5, is_training=True))  # to an earlier question
    assert moving_scripts.survey(str(tmp_path), list(workers)) == {"finished": None}


def test_the_new_url_is_private_and_does_not_reach_the_next_start(tmp_path):
    host_move.direct(str(tmp_path), host_move.Destination("redis://:secret@new", supplies_model=True, workers=1))
    assert [path.stat().st_mode & 0o077 for path in tmp_path.iterdir()] == [0]
    late_url.clear(str(tmp_path))
    assert host_move.destination(str(tmp_path)) is None
