"""What members write stays text in a terminal. Pages: tests/orchestrator/web/test_page.py, spreadsheets:
tests/report/test_report.py."""

from __future__ import annotations

import io

import pytest

from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.terminal.console import plain_console
from anabranch.terminal.status_screen import print_status, status_screen
from tests.support.core.bench import Bench, make_spec

#: A style that was never opened ends a program that reads it as one.
TEXTS = ["[/x]", "[red]red[/red]", "[link=http://a.example]b[/link]", ":bug:", "\\[bold]"]


@pytest.fixture
def shown(request):
    bench = Bench(make_spec())
    bench.join("box", label=request.param)
    bench.steps(box=4)
    found = view(bench.state, bench.now)
    return {**found, "ledger": ledger_rows(found), "events": [{"kind": "joined", "reason": request.param}]}


@pytest.mark.parametrize("shown", TEXTS, indirect=True)
def test_a_label_is_neither_a_style_nor_a_picture_in_a_terminal(shown):
    [member], out = shown["members"], io.StringIO()
    print_status(plain_console(file=out, width=160), shown)
    assert f"box ({member['label']})" in out.getvalue()
    assert f"joined     {member['label']}" in out.getvalue()
    out = io.StringIO()
    plain_console(file=out, width=160).print(status_screen(shown, 160, 20))
    assert f"box ({member['label']})" in out.getvalue()
