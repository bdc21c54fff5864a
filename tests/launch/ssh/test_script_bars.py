"""The launcher shows the script's own progress bars, in a terminal and in a log."""

import io

import pytest
from rich.console import Console
from tqdm import tqdm

from anabranch.launch.ssh.display import screen
from anabranch.launch.ssh.display.script_bars import ScriptBars

STATUS = {"job": {"step": 7}, "tokens": 9, "heldout": [], "live": 1, "members": [], "settings": {"inner_steps": 8}}


def bars_after(text):
    """The output may arrive in pieces of any size."""
    bars = ScriptBars()
    *_, last = [bars.take(bytes([byte])) for byte in text.encode()]
    assert last == ScriptBars().take(text.encode())
    return [bar.partition(" [")[0] for bar in last]


def test_nested_bars_are_followed_until_they_end(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    output = io.StringIO()
    options = {"file": output, "mininterval": 0, "ascii": False, "disable": False}
    with tqdm(total=4, desc="epochs", position=0, **options) as outer:
        outer.update()
        with tqdm(total=10, desc="steps", position=1, leave=False, **options) as inner:
            inner.update(3)
            tqdm.write("saved 1/4", file=output)
            assert bars_after(output.getvalue()) == ["epochs: 25% 1/4", "steps: 30% 3/10"]
        assert bars_after(output.getvalue()) == ["epochs: 25% 1/4"]
        outer.update(3)
    assert bars_after(output.getvalue()) == []


def test_an_erased_bar_does_not_indent_the_next_line():
    assert screen.LineSplitter().take(b"\r     \x1b[Aepoch 1\n  loss 2\n") == ["epoch 1", "  loss 2"]


def test_a_redrawn_counter_is_a_bar_and_an_ordinary_line_is_not():
    assert bars_after("step 1/9\r\x1b[Kstep 2/9\r") == ["step 2/9"]
    assert bars_after("step 1/9\r\nstep 2/9\r\n\rstep 3/9\n") == []


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(("progress", "is_shown"), [(None, True), (0.5, False)])
def test_one_workers_bar_is_shown_unless_the_job_has_a_length(monkeypatch, is_terminal, progress, is_shown):
    output = io.StringIO()
    console = Console(file=output, force_terminal=is_terminal, width=200, _environ={"TERM": "xterm"})
    monkeypatch.setattr(screen, "plain_console", lambda **_: console)
    shown = screen.Screen()
    shown.script_bars("lost", ["5/340"])
    shown.script_bars("first", ["[bold] 7/340"])
    shown.script_bars("second", ["6/340"])
    shown.forget_bars("lost")
    shown.progress(STATUS | {"progress": progress})
    shown.machines([])
    shown.end_progress()
    assert ("[bold] 7/340" in output.getvalue()) == is_shown
    assert "5/340" not in output.getvalue()
    assert "6/340" not in output.getvalue()
