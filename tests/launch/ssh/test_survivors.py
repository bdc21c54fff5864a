"""Which script's weights a moved host gets, and which scripts are started again."""

from anabranch.hook import host_move, late_url, marks
from anabranch.launch.ssh.host import survivors
from anabranch.launch.ssh.host.hosting import Route
from anabranch.launch.ssh.remote import moving_scripts
from anabranch.queue.client.url import RunUrl


class StandInMachine:
    """Its script `dying` ends when it is asked for its weights. It also stands in for the new host."""

    name = "gpu2"
    connection_count = 1
    number = 1

    def __init__(self, **reports):
        self.reports = reports
        self.supplies_model = {}
        self.job = None

    def worker_path(self, name):
        return name

    async def ensure_ready(self):
        pass

    async def persist(self, work):
        return await work()

    async def status(self):
        return {"job": self.job}

    async def call_remote(self, action, module, *, workers=(), worker="", destination=None, **_):
        if action == "point":
            return None
        if action == "direct":
            self.supplies_model[worker] = destination.supplies_model
            if worker == "dying":
                del self.reports[worker]
            elif destination.supplies_model:
                self.job = {"step": self.reports[worker][0]}
        return {name: self.reports[name] for name in workers if name in self.reports}


async def test_the_furthest_weights_that_arrive_become_the_model(monkeypatch):
    route = Route(RunUrl.parse("redis://new/0?run=launch"), needs_launcher=False, host_number=1)

    async def route_of(_):
        return route

    monkeypatch.setattr(survivors, "SETTLE_S", 0)
    machine = StandInMachine(spare=[90, False], training=[90, True], dying=[95, True], finished=None)
    first, second, *_ = await survivors.find({machine: [*machine.reports, "loading"]}, host_move.Question(1))
    assert await survivors.hand_over(first, machine, route_of) is None
    assert await survivors.hand_over(second, machine, route_of) == 90
    assert machine.supplies_model == {"dying": True, "training": True}
    follow = [await survivors.redirect(machine, name, route) for name in ("spare", "finished", "loading")]
    assert machine.supplies_model == {"dying": True, "training": True, "spare": False, "finished": False}
    assert follow == [True, True, False]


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
    assert moving_scripts.survey(str(tmp_path), list(workers), [1]) == {"finished": None}


def test_the_new_url_is_private_and_does_not_reach_the_next_start(tmp_path):
    host_move.direct(
        str(tmp_path), host_move.Destination("redis://:secret@new", supplies_model=True, workers=1, host_number=1)
    )
    assert [path.stat().st_mode & 0o077 for path in tmp_path.iterdir()] == [0]
    late_url.clear(str(tmp_path))
    assert host_move.destination(str(tmp_path)) is None
