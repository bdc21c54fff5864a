"""`up` keeps its options and the shared data across restarts."""

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.cli.lead_flags import LeadFlags
from anabranch.commands import remembered
from anabranch.errors import ServerError
from tests.support.up import up

OMITTED = LeadFlags(page_host=None, payloads=None)


def test_omitted_flags_keep_their_values_until_they_are_reset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    defaults = OMITTED.options_of_up(tmp_path, None)
    given = LeadFlags(page_host="localhost", checkpoints="saved", payloads="none")
    remembered.remember(tmp_path, given.options_of_up(tmp_path, None))
    again = OMITTED.options_of_up(tmp_path, None)
    assert (again.page.host, again.checkpoints, again.payloads) == ("localhost", str(tmp_path / "saved"), "")
    assert LeadFlags(checkpoints="", payloads="memory").options_of_up(tmp_path, None) == defaults


def test_a_page_address_that_is_gone_does_not_stop_the_run(tmp_path, monkeypatch, caplog):
    def gone(host):
        raise ServerError(f"cannot listen on {host}")

    remembered.remember(tmp_path, LeadFlags(page_host="old").options_of_up(tmp_path, None))
    monkeypatch.setattr(remembered, "free_port", gone)
    assert OMITTED.options_of_up(tmp_path, None).page.host == "127.0.0.1"
    assert "cannot listen on old" in caplog.text


@pytest.mark.slow
def test_a_published_run_keeps_its_addresses_and_data(tmp_path):
    folder, data = tmp_path / "run", tmp_path / "a.txt"
    data.write_text("text")
    with up(
        folder, "--public-url", "https://run.example/a", "--share-data", f"--set=task.options.data={data}"
    ) as first:
        assert first.child.stdout.readline().startswith("public page:   https://run.example/a/?key=")
        assert first.end() == 0
    with up(folder) as second:
        assert (second.url, second.page) == (first.url, first.page)
        assert CliRunner().invoke(app, ["url", str(folder)]).stdout.strip() == first.join
        invitation = CliRunner().invoke(app, ["invite", str(folder), "--name", "guest"])
        assert invitation.stdout.startswith("ANABRANCH_URL='wss://run~guest:")
        assert "[worker]" in invitation.stderr
        assert "needs a copy" not in invitation.stderr
        assert second.end() == 0
    with up(folder, "--public-url", "none") as third:
        assert third.url.startswith("redis://")
