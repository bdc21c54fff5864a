"""The choice of a launch's host, and the copy with which a job survives that machine."""

from __future__ import annotations

import json

import pytest

from anabranch.launch.ssh.host.host_backup import lost_work
from anabranch.launch.ssh.host.placement import Candidate, Link, decide
from anabranch.launch.ssh.remote import host_files

MBIT = 1e6 / 8
SLOW = Link(20 * MBIT, 20 * MBIT, 0.04)
FAIR = Link(80 * MBIT, 80 * MBIT, 0.02)
FAST = Link(900 * MBIT, 900 * MBIT, 0.001)


def well_linked(name, *others, **more):
    return Candidate(name, dict.fromkeys(others, 940 * MBIT), **more)


def test_a_slow_laptop_gives_the_host_to_a_machine_and_names_the_figures():
    chosen = decide({"a": SLOW, "b": SLOW}, [well_linked("a", "b")])
    assert chosen.machine == "a"
    assert chosen.reason == (
        "this machine reaches it at 20 Mbit/s up and 20 Mbit/s down, with a round trip of 40 ms, "
        "whereas b reaches it at 940 Mbit/s"
    )


@pytest.mark.parametrize(
    ("links", "candidates", "machine"),
    [
        pytest.param({"a": FAST, "b": FAST}, [well_linked("a", "b")], "", id="fast links"),
        pytest.param({}, [], "", id="no other machine"),
        pytest.param({"a": SLOW}, [well_linked("a")], "a", id="one machine"),
        pytest.param({"a": Link(10 * MBIT, 500 * MBIT, 0.01)}, [well_linked("a")], "a", id="slow only upwards"),
        pytest.param({"a": SLOW, "b": SLOW}, [], "", id="none is ready"),
        pytest.param({"a": SLOW, "b": SLOW}, [well_linked("a"), well_linked("b")], "", id="no direct route"),
        pytest.param({"a": SLOW, "b": SLOW}, [well_linked("a"), well_linked("b", "a")], "b", id="one behind NAT"),
        pytest.param({"a": SLOW, "b": SLOW}, [Candidate("a", {"b": 18 * MBIT})], "a", id="all equally slow"),
        pytest.param({"a": SLOW, "b": SLOW}, [Candidate("a", {"b": 3 * MBIT})], "", id="far slower"),
        pytest.param({"a": FAIR, "b": FAIR}, [Candidate("a", {"b": 90 * MBIT})], "", id="hardly better"),
        pytest.param({"a": SLOW}, [well_linked("a", forwards_ports=False)], "", id="no forwarded ports"),
        pytest.param(dict.fromkeys("abc", SLOW), [well_linked("a", "b")], "", id="a third would be relayed"),
    ],
)
def test_only_a_clearly_better_machine_gets_the_host(links, candidates, machine):
    assert decide(links, candidates).machine == machine


def test_the_machines_share_the_laptops_link():
    link = Link(150 * MBIT, 150 * MBIT, 0.02)
    assert decide(dict.fromkeys("ab", link), [well_linked("a", "b")]).machine == ""
    assert decide(dict.fromkeys("abcd", link), [well_linked("a", *"bcd")]).machine == "a"


def test_a_laptop_that_trains_needs_its_link_wherever_the_host_is():
    assert decide({"a": SLOW}, [well_linked("a")], trains_here=True).machine == ""


def checkpoint(folder, number, **evaluation):
    path = folder / f"checkpoints/{number:08d}-0-abcd"
    path.mkdir(parents=True)
    (path / "manifest.json").write_text("{}")
    if evaluation:
        (path / "evaluation.json").write_text(json.dumps(evaluation))


def summary(run, number, **fields):
    (run / f"jobs/{number}").mkdir(parents=True, exist_ok=True)
    (run / f"jobs/{number}/summary.json").write_text(json.dumps(fields))


def test_the_copy_has_the_newest_and_the_best_checkpoint_of_each_job(tmp_path):
    summary(tmp_path, 1, state="finished", closed=True)
    summary(tmp_path, 2, state="training")
    checkpoint(tmp_path / "jobs/1", 7)
    checkpoint(tmp_path, 1, heldout_loss=1.0, score=-0.2)
    checkpoint(tmp_path, 2, heldout_loss=2.0, score=-0.9)
    checkpoint(tmp_path, 3)
    checkpoint(tmp_path, 4)
    (tmp_path / "password").write_text("stays")
    folders = {str(file.parent.relative_to(tmp_path)).removesuffix("-0-abcd") for file in host_files.needed(tmp_path)}
    assert folders == {
        "jobs/1",
        "jobs/1/checkpoints/00000007",
        "jobs/2",
        "checkpoints/00000002",
        "checkpoints/00000004",
    }


@pytest.mark.parametrize("fields", [{"state": "finished"}, {"closed": True}, {"awaits_checkpoints": True}])
def test_nothing_is_copied_between_two_jobs(tmp_path, fields):
    summary(tmp_path, 1, **{"state": "training"} | fields)
    checkpoint(tmp_path, 1)
    assert host_files.needed(tmp_path) == []


def test_a_move_says_how_much_work_is_lost():
    assert lost_work(40, 100).endswith("last seen at step 100, so the work of about 60 steps is lost")
    assert lost_work(40, 38) == "the job continues from the copied checkpoint of step 40"
