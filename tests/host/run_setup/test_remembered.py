"""`up` keeps its options and the shared data across restarts."""

from dataclasses import replace

import pytest
from typer.testing import CliRunner

from anabranch.cli import app, lead_flags
from anabranch.cli.lead_flags import LeadFlags
from anabranch.commands import doctor
from anabranch.errors import ServerError, UsageError
from anabranch.host.run_setup import remembered
from anabranch.spec import RunSpec
from tests.support.up import up

OMITTED = LeadFlags(**lead_flags.OMITTED)


def test_omitted_flags_keep_their_values_until_they_are_reset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    defaults = OMITTED.options_of_up(tmp_path, None)
    given = LeadFlags(page_host="localhost", checkpoints="saved", payloads="none")
    remembered.Remembered(tmp_path).store_flags(given.options_of_up(tmp_path, None))
    again = OMITTED.options_of_up(tmp_path, None)
    assert (again.page.host, again.checkpoints, again.payloads) == ("localhost", str(tmp_path / "saved"), "")
    assert LeadFlags(checkpoints="", payloads="memory").options_of_up(tmp_path, None) == defaults


def test_a_page_address_that_is_gone_does_not_stop_the_run(tmp_path, monkeypatch, caplog):
    def gone(host):
        raise ServerError(f"cannot listen on {host}")

    remembered.Remembered(tmp_path).store_flags(LeadFlags(page_host="old").options_of_up(tmp_path, None))
    monkeypatch.setattr(remembered, "free_port", gone)
    assert OMITTED.options_of_up(tmp_path, None).page.host == "127.0.0.1"
    assert "cannot listen on old" in caplog.text


@pytest.mark.processes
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


@pytest.mark.parametrize("text", [b"many", b"-1", b"1.5", "5".encode("utf-16")])
def test_a_damaged_option_names_its_file(tmp_path, text):
    (tmp_path / "options").mkdir()
    (tmp_path / "options/archive-mb").write_bytes(text)
    with pytest.raises(UsageError, match="options/archive-mb"):
        OMITTED.options_of_up(tmp_path, None)
    assert replace(OMITTED, archive_mb=5).options_of_up(tmp_path, None).archive_mb == 5


def test_a_checkpoint_location_is_stored_on_a_full_disk(tmp_path):
    options = remembered.Remembered(tmp_path)
    options.store_checkpoints("")
    (tmp_path / "options/checkpoints.new").mkdir()  # No new file can be written.
    options.store_checkpoints("/mnt/other")
    assert options.text("checkpoints") == "/mnt/other"


def test_doctor_estimates_with_the_remembered_options(tmp_path):
    flags = LeadFlags(checkpoints="memory://elsewhere", archive_mb=7000)
    remembered.Remembered(tmp_path).store_flags(flags.options_of_up(tmp_path, None))
    says = doctor._disk(tmp_path, RunSpec(), 10**6, None).says
    assert "merge archive 7 GB); checkpoints take up to" in says
    assert "(checkpoints" not in says
