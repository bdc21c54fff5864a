"""What people read in a terminal, however narrow it is."""

from __future__ import annotations

import io
import logging
import math
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.admin.operate import LEFT_OVER
from anabranch.commands.demo import display
from anabranch.commands.demo.display import DemoDisplay, DemoState, print_summary
from anabranch.orchestrator.core.status.view import LEDGER, ledger_rows, needs_attention, view
from anabranch.terminal import console as terminal
from anabranch.terminal import wording
from anabranch.terminal.console import plain_console
from anabranch.terminal.status_screen import gone_lines, print_status, status_screen
from anabranch.terminal.tables import runs_table, serving_lines
from anabranch.terminal.wording import quantity, summary_line
from tests.support.core.bench import Bench, make_spec
from tests.support.wait import wait_until_sync

NAMES = ("laptop-of-ada", "gpu-box-with-a-long-name")


@pytest.fixture
def picture() -> dict[str, Any]:
    bench = Bench(make_spec(quorum=2))
    for name in NAMES:
        bench.worker(name)
    bench.steps(**dict.fromkeys(NAMES, 4))
    bench.contribute(NAMES[0])
    shown = view(bench.state, bench.now)
    return {**shown, "ledger": ledger_rows(shown), "events": [{"kind": "merged", "reason": "all arrived: 2 of 2"}]}


def printed(width):
    out = io.StringIO()
    return plain_console(file=out, width=width, force_terminal=True, color_system=None), out


@pytest.mark.parametrize("width", [60, 80, 140])
def test_no_word_is_cut_in_any_terminal(width: int, picture: dict[str, Any]) -> None:
    console, out = printed(width)
    print_status(console, picture)
    text = out.getvalue()
    assert "…" not in text
    assert all(name in text for name in NAMES)
    assert all(column in text for column in LEDGER)
    assert "quorum 1/2" in text
    assert max(map(len, text.splitlines())) <= width


@pytest.mark.parametrize(("adaptive", "note"), [(True, "H = 16, automatic"), (False, "H = 16")])
def test_the_measured_sync_interval_stands_beside_h(picture: dict[str, Any], adaptive: bool, note: str) -> None:
    console, out = printed(80)
    settings = {**picture["settings"], "inner_steps": 16, "adaptive": adaptive}
    print_status(console, {**picture, "settings": settings, "pace": {"sync_interval_steps": 40.2}})
    assert f"\nsync interval 40 steps ({note})\n" in out.getvalue()


def test_a_command_is_one_line_in_any_terminal(picture: dict[str, Any]) -> None:
    console, out = printed(60)
    remedy = "start one: anabranch worker '/home/ada/my runs/the first one'"
    print_status(console, {**picture, "findings": [{"says": "waiting for a first worker", "remedy": remedy}]})
    assert f"! waiting for a first worker; {remedy}\n" in out.getvalue()


WORKER = {
    "name": "box",
    "label": "A100",
    "role": "worker",
    "condition": "live",
    "gone": None,
    "complaint": None,
    "loss": 2.5,
    "heldout_loss": None,
    "steps": 1200,
    "step_s": 0.25,
    "processed": 76_800.0,
    "applied": 60_000.0,
    "lately": {"merged": 0.9, "rejected": 0.1, "discarded": 0.0},
    "behind": 2,
    "network": None,
    "serving": None,
}
EVERYTHING: dict[str, Any] = {
    "run": "mine",
    "phase": "training",
    "findings": [{"says": "home is stuck", "remedy": "look at it"}],
    "heldout": [(0, 5.5), (100, 2.25)],
    "pace": {"merged_per_s": 1500.0},
    "tokens": 1_234_567.0,
    "rounds": {"all arrived": 7, "grace expired": 2, "abandoned": 1},
    "open": [
        {"round": 11, "fragment": 3, "waits_for": "quorum 1/2", "phase": "collecting"},
        {"round": 12, "fragment": 0, "waits_for": None, "phase": "grace"},
    ],
    "data": {"epoch": 2, "epochs": 3, "handed_out": 40, "ranges": 64, "leased": 5, "waiting": 4, "done": 31},
    "members": [
        WORKER,
        {**WORKER, "name": "eval", "label": "", "role": "evaluator", "heldout_loss": 2.25},
        {**WORKER, "name": "home", "label": "", "condition": "stuck", "lately": None, "network": "sends parcels"},
        {**WORKER, "name": "spot", "gone": "spot: no heartbeat for 3.0 s"},
    ],
    "departed": [],
    "ledger": [dict(zip(("name", *LEDGER), ("box", 76_800, 60_000, 8000, 700, 100, 8000), strict=True))],
    "events": [{"kind": "merged", "reason": "all arrived: 2 of 2"}],
}
WIDE = """\
run mine: training
! home is stuck; look at it
tokens merged 1.23M (1.5k/s), held-out loss 2.250, rounds: 7 all arrived, 2 grace expired, 1 abandoned
  round 11 of fragment 3: quorum 1/2
  round 12 of fragment 0: grace
data: epoch 2 of 3, 40 of 64 ranges handed out, 5 leased, 4 to be redone, 31 done
member      state  steps    step            loss  trained  merged  recent  behind
box (A100)  live    1200  250 ms           2.500    76.8k     60k     90%       2
eval        live                  2.250 held out
home        stuck   1200  250 ms           2.500    76.8k     60k       –       2
home sends parcels
gone: spot: no heartbeat for 3.0 s
ledger (tokens, parameter-weighted)
worker  processed  = applied  + rejected  + discarded  + lost  + pending
box        76,800     60,000       8,000          700     100      8,000
  merged     all arrived: 2 of 2
"""
NARROW = """\
member  state   loss  trained  recent
box     live   2.500    76.8k     90%
eval    live   2.250
home    stuck  2.500    76.8k       –
home sends parcels
gone: spot: no heartbeat for 3.0 s
ledger (tokens, parameter-weighted)
box  76,800 processed = 60,000 applied + 8,000 rejected + 700
     discarded + 100 lost + 8,000 pending
"""
LIVE = """\
run mine: training
! home is stuck; look at it
tokens merged 1.23M (1.5k/s), held-out loss 2.250, rounds: 7
all arrived, 2 grace expired, 1 abandoned
  round 11 of fragment 3: quorum 1/2
  round 12 of fragment 0: grace
member  state   loss  trained  recent
home    stuck  2.500    76.8k       –
box     live   2.500    76.8k     90%
and 1 more: anabranch workers
gone: spot: no heartbeat for 3.0 s
"""
RUNS = """\
run   state                                           workers  tokens  parameters  memory
mine  training                                              3    1.5G        125M   2.5MB
old   stopped                                               3    1.5G        125M       –
gone  no synchronizer leads this run                        3    1.5G        125M   2.5MB
rest  gone, but for what anabranch remove takes away        3    1.5G        125M   2.5MB
"""


def plain(out: io.StringIO) -> str:
    """Without the spaces that fill a table's lines."""
    return "".join(f"{line.rstrip()}\n" for line in out.getvalue().splitlines())


def test_everything_that_status_shows() -> None:
    out = io.StringIO()
    print_status(plain_console(file=out, width=120), EVERYTHING)
    assert plain(out) == WIDE
    out = io.StringIO()
    print_status(plain_console(file=out, width=68), EVERYTHING)
    assert NARROW in plain(out)
    out = io.StringIO()
    plain_console(file=out, width=60).print(status_screen(EVERYTHING, 60, 12))
    assert plain(out) == LIVE
    out = io.StringIO()
    nothing = {"run": "mine", "phase": "starting", "findings": [{"says": "starting", "remedy": "wait"}]}
    plain_console(file=out, width=60).print(status_screen(nothing, 60, 12))
    print_status(plain_console(file=out, width=60), nothing)
    assert plain(out) == 2 * "run mine: starting; wait\n"


def test_who_needs_attention_is_yellow() -> None:
    out = io.StringIO()
    print_status(plain_console(file=out, width=120, force_terminal=True, color_system="standard"), EVERYTHING)
    assert "\x1b[33mstuck" in out.getvalue()
    assert "\x1b[32mlive" in out.getvalue()


def test_the_runs_of_a_server() -> None:
    run = {"phase": "training", "leader": True, "live": 3, "tokens": 1.5e9, "parameters": 125e6, "bytes": 2_500_000}
    rows = [
        {**run, "run": "mine"},
        {**run, "run": "old", "phase": "stopped", "leader": False, "bytes": None},
        {**run, "run": "gone", "leader": False},
        {**run, "run": "rest", "leader": False, "phase": LEFT_OVER},
    ]
    out = io.StringIO()
    plain_console(file=out, width=120).print(runs_table(rows))
    assert plain(out) == RUNS


def test_large_numbers_have_three_figures_and_a_unit() -> None:
    figures = (None, 0.4, 999, 1000, 1_234_567, 1e9, -2500)
    assert [quantity(value) for value in figures] == ["–", "0", "999", "1k", "1.23M", "1G", "-2.5k"]


@pytest.mark.parametrize("height", [10, 40])
def test_the_live_view_fits_60_columns_and_shows_first_what_needs_attention(
    height: int, picture: dict[str, Any]
) -> None:
    worker = picture["members"][0]
    many = [{**worker, "name": f"box-{number:02}"} for number in range(30)]
    many[29] |= {"condition": "stuck"}
    gone = [{**picture["members"][1], "name": "spot", "gone": "spot: no heartbeat for 3.0 s"}]
    console, out = printed(60)
    console.print(status_screen({**picture, "members": [*many, *gone]}, 60, height))
    lines = out.getvalue().splitlines()
    assert len(lines) <= height
    assert max(map(len, lines)) <= 60
    assert next(line for line in lines if "box-" in line).startswith("box-29")
    assert "gone: spot: no heartbeat for 3.0 s" in lines[-1]
    assert any("more: anabranch workers" in line for line in lines) == (height == 10)


def test_nobody_waits_long_without_a_word(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(terminal, "BUSY_EVERY_S", 0.01)
    said = ""

    def there() -> bool:
        nonlocal said
        said += capsys.readouterr().err
        return "writing weights (for 0 s)" in said

    with terminal.busy("writing weights"):
        wait_until_sync(there, "it is said")


def test_on_a_terminal_a_spinner_says_what_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    monkeypatch.setattr(terminal, "plain_console", lambda stderr: plain_console(file=out, force_terminal=True))
    with terminal.busy("writing weights"):
        pass
    assert "writing weights" in out.getvalue()


def test_who_came_back_is_not_gone(picture: dict[str, Any]) -> None:
    name = picture["members"][0]["name"]
    before = [{"name": name, "gone": f"{name} left"}, {"name": "other", "gone": "other left"}]
    assert gone_lines({**picture, "departed": before}) == ["gone: other left"]
    many = [{"name": str(number), "gone": f"{number} left"} for number in range(9)]
    assert gone_lines({**picture, "departed": many}, most=1) == ["gone: 8 left", "gone: 8 more"]


def test_whose_work_is_in_vain_is_not_green_and_a_sentence_says_what_to_do(picture: dict[str, Any]) -> None:
    said = "of it 20% were merged lately"
    members = [dict(member) for member in picture["members"]]
    members[0] |= {"complaint": said, "lately": {"merged": 0.2, "rejected": 0.0, "discarded": 0.8}}
    assert [needs_attention(member) for member in members[:2]] == [True, False]
    console, out = printed(140)
    found = [{"kind": "wasted work", "tone": "warn", "says": "of it 20% were merged lately", "remedy": "[set] it"}]
    print_status(console, {**picture, "members": members, "findings": found})
    assert "run run: training\n! of it 20% were merged lately; [set] it\n" in out.getvalue()
    assert " 20% " in out.getvalue()


@pytest.mark.parametrize("width", [60, 140])
def test_the_demos_panel_shows_how_it_goes_and_where_the_page_is(width: int, picture: dict[str, Any]) -> None:
    console, out = printed(width)
    display = DemoDisplay(console)
    state = DemoState("training", "http://127.0.0.1:43210/", 12.0, 120.0, picture, {"half": -9})
    with display as show:
        show(state)
    text = out.getvalue()
    assert "12 s  training" in text
    assert "half has ended" in text.replace("\n", " ")
    assert "status page: http://127.0.0.1:43210/" in text
    assert all(name in text for name in NAMES)


SUMMARY = """\
held-out loss of the global model: 5.600 → 1.788 nats/byte in 120 s of training
tokens merged: full 2.5k
rounds: 571 all arrived, 5 grace expired
goodput: 94.5% of workers' time went into merged steps
payload sent by workers: 1.23MB
status page: answered 3 times, failed 1
checkpoint: runs/demo/checkpoints/1
half ended with status -9 before the demo did; its log: runs/demo/logs

sample from the model:  anabranch sample runs/demo
"""


def test_the_summary_has_every_figure_and_who_ended_too_early() -> None:
    out = io.StringIO()
    summary = {
        "rounds": {"all arrived": 571, "grace expired": 5},
        "goodput": 0.945,
        "page": {"answers": 3, "failures": 1},
        "heldout_loss_start": 5.6,
        "heldout_loss_end": 1.788,
        "seconds": 120.0,
        "workers": [{"name": "full", "tokens_applied": 2500}],
        "bytes_sent": 1_234_567,
        "checkpoint": "runs/demo/checkpoints/1",
        "ended": {"half": -9},
    }
    print_summary(plain_console(file=out, width=120), summary, "runs/demo")
    assert plain(out).startswith(SUMMARY)
    assert plain(out).endswith("anabranch launch --on gpu1,gpu2 -- python train.py\n")
    answers = {"question": "Who\n are you?", "before": "x" * 201, "after": "A model."}
    out = io.StringIO()
    print_summary(plain_console(file=out, width=300), {**summary, "answers": answers, "goodput": None}, "a b/demo")
    assert (
        f"nats/token in 120 s of training\nasked:  Who are you?\nbefore: {'x' * 200} …\nafter:  A model.\n"
        in plain(out)
    )
    assert "goodput: –" in plain(out)
    assert "anabranch sample 'a b/demo' --prompt '" in plain(out)


def test_without_a_terminal_the_demo_prints_a_line_when_something_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(display, "LINE_EVERY_S", math.inf)
    out, shown = io.StringIO(), {**EVERYTHING, "live": 3, "participating": 2}
    with DemoDisplay(plain_console(file=out, width=60)) as show:
        for ended in ({}, {}, {"half": -9}):
            show(DemoState("training", "http://127.0.0.1:1/", 12.4, 120.0, shown, ended))
    line = "   12 s  training  held-out loss 2.250  tokens 1.23M  rounds 10  live 3  participating 2"
    assert plain(out).splitlines() == [
        "status page: http://127.0.0.1:1/",
        line,
        f"{line}  half has ended (status -9)",
    ]


def test_requests_that_were_late_while_a_worker_synchronized_are_told_apart() -> None:
    load = {"says": "synchronizes now", "requests": 200, "late": 10, "requests_meanwhile": 40, "late_meanwhile": 8}
    assert serving_lines([{"name": "box", "serving": load}, {"name": "spot", "serving": None}]) == [
        "box synchronizes now, 5.0% of 200 requests late, 20.0% while synchronizing"
    ]


def test_how_a_run_stands_in_one_line(picture: dict[str, Any]) -> None:
    assert summary_line(picture) == "training: 0 tokens merged, 0 rounds, 2 live workers"
    assert summary_line(
        {**picture, "heldout": [(0, 5.5)], "live": 1, "rounds": {**picture["rounds"], "abandoned": 2}}
    ) == ("training: held-out loss 5.500, 0 tokens merged, 0 rounds, 2 abandoned, 1 live worker")
    closed = {"all arrived": 3, "grace expired": 2, "abandoned": 0}
    assert "5 rounds" in summary_line({**picture, "rounds": closed})
    assert summary_line({"phase": "starting"}) == "starting"
    assert summary_line({**picture, "fragments": [], "phase": "waiting for a first worker"}) == (
        "waiting for a first worker"
    )


async def test_the_log_says_a_finding_again_when_it_is_about_others_not_when_a_figure_moves(
    picture: dict[str, Any], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    says = ["1 of 3 workers vanished: a", "1 of 4 workers vanished: a", "2 of 4 workers vanished: a and b"]
    coming = iter(says)

    def shown() -> dict[str, Any]:
        finding = {"kind": "vanished workers", "says": next(coming), "remedy": "look", "tone": "warn"}
        return {**picture, "findings": [finding]}

    monkeypatch.setattr(wording, "LOOK_S", 0.0)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await wording.report(shown)
    assert [line for line in caplog.messages if "vanished" in line] == [f"{says[0]}; look", f"{says[2]}; look"]


class Over(Exception):
    """The clock has come to its end."""


async def test_the_log_says_now_and_then_how_it_goes_and_what_is_wrong_again_after_a_while(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Something is merged each second; a finding comes, goes for half a minute, and later for more than one."""
    caplog.set_level(logging.INFO, logger="anabranch.run")
    now, said = 1000.0, list[tuple[float, str]]()

    async def sleep(seconds: float) -> None:
        nonlocal now
        said.extend((now - 1000, message) for message in caplog.messages)
        caplog.clear()
        now += seconds
        if now >= 1150:
            raise Over

    def shown() -> dict[str, Any]:
        at = now - 1000
        finding = {"says": "home is stuck", "remedy": "look at it", "tone": "warn"}
        return {
            **EVERYTHING,
            "fragments": [1],
            "live": 3,
            "tokens": 1000 * at,
            "settings": {"inner_steps": 8},
            "phase": "training" if at < 40 else "paused",
            "findings": [finding] if at < 10 or 40 <= at < 50 or at >= 120 else [],
        }

    monkeypatch.setattr(wording, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(wording, "time", SimpleNamespace(monotonic=lambda: now))
    with pytest.raises(Over):
        await wording.report(shown)
    assert [at for at, message in said if "home is stuck; look at it" in message] == [0, 120]
    lines = [(at, message) for at, message in said if message.startswith("·")]
    assert [at for at, _ in lines] == [0, 15, 30, 40, 55, 70, 85, 100, 115, 130, 145]
    assert lines[3][1] == "· paused: held-out loss 2.250, 40k tokens merged, 9 rounds, 1 abandoned, 3 live workers"


def test_the_status_of_a_job_has_its_progress_time_and_gain(picture: dict[str, Any]) -> None:
    console, out = printed(200)
    job = {"step": 375, "steps": 1500, "speedup": 1.58, "discount": 0.625}
    print_status(console, {**picture, "progress": 0.25, "job": job, "pace": {"left_s": 3725.2}})
    assert (
        "progress 25%, step 375 of 1,500, 1:02:05 remaining, about 1.6× as fast as the fastest worker alone, with "
        "1.6× the passes"
    ) in out.getvalue()
