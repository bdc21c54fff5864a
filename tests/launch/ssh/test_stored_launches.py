"""A launch folder of any earlier format is read in the present one."""

import json

import pytest

from anabranch.errors import UsageError
from anabranch.launch.ssh.launch_folder import FORMAT, LaunchFolder
from anabranch.launch.ssh.outputs.arrivals import at_home

STORED = {
    "command": ["python", "train.py"],
    "machines": {"a": "me@a", "b": "me@b", "unused": "me@c"},
    "started": ["a", "b"],
    "workers": {"b": {"b-0": "0", "b-1": "1"}},
    "host_on": "a",
    "state": "training",
}
EVERYTHING = [("files", "a"), ("host", "the-host"), ("files", "b-0"), ("files", "b-1")]


def stored(root, number=1, **fields):
    path = root / ".anabranch" / str(number)
    path.mkdir(parents=True)
    (path / "launch.json").write_text(json.dumps(STORED | fields))
    return LaunchFolder(path)


def held(record):
    return [(holding.kind, holding.folder) for holding in record.holdings]


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_record_keeps_its_meaning_when_it_is_stored_again(tmp_path, number):
    folder = stored(tmp_path, format=number)
    record = folder.record()
    assert record.format == FORMAT
    assert record.are_packages_comparable == (number > 1)
    assert held(record) == (EVERYTHING if number < 3 else [])
    assert record.can_continue
    folder.store(record)
    assert folder.record().model_dump() == record.model_dump()


@pytest.mark.parametrize(
    ("fields", "holdings"),
    [
        ({}, []),
        ({"is_detached": True}, EVERYTHING),
        ({"state": "collecting"}, EVERYTHING),
        ({"state": "finished"}, []),
    ],
)
def test_a_launch_of_format_2_was_replaced_by_the_next(tmp_path, fields, holdings):
    folder = stored(tmp_path, format=2, **fields)
    stored(tmp_path, 2, format=FORMAT)
    record = folder.record()
    assert record.is_given_up
    assert held(record) == holdings
    assert record.is_trained == (record.state == "collecting")


def test_a_launch_of_format_2_holds_nothing_once_its_files_were_fetched(tmp_path):
    assert held(stored(tmp_path, format=2, holdings=[]).record()) == []


def test_a_later_format_is_refused(tmp_path):
    with pytest.raises(UsageError, match="later release"):
        stored(tmp_path, format=FORMAT + 1).record()


def test_a_file_that_was_delivered_without_its_origin_is_still_the_launchs(tmp_path):
    folder = stored(tmp_path, format=3)
    (tmp_path / "model.pt").write_text("weights")
    folder.add_delivered(["model.pt"])
    assert at_home(folder)["model.pt"].file.size == len("weights")
