"""A loop's stored facts are read in the present form, whichever release has written them."""

import zlib
from types import SimpleNamespace

import pytest

from anabranch.frontends.share_loop.state import stored
from anabranch.identity.disclosure.keys import key_of
from anabranch.identity.disclosure.references import DictKey, References
from anabranch.queue.protocol.messages import pack

REFERENCES = References(key_of("a script", ""), set, list)


def facts(values):
    return SimpleNamespace(known=values.get)


def test_a_record_without_a_description_has_no_further_effects():
    record = stored.migrate([[[0, [], {}]], {"best": 2}], REFERENCES)
    assert record == ([[0, [], {}]], {"best": 2}, [], [], [], [], "")


def test_a_file_without_a_folder_gets_the_reference_to_its_name():
    present = [REFERENCES.of("last.pt"), 8, REFERENCES.of("out")]
    record = stored.migrate([[], {}, zlib.compress(pack({"files": [["best.pt", 4], present]}))], REFERENCES)
    assert record.files == [(REFERENCES.of("best.pt"), 4, ""), tuple(present)]


@pytest.mark.parametrize(("key", "step"), [(stored.file_key("ab", REFERENCES), 0), ("file ab", 0), ("file cd", -1)])
def test_a_saved_file_is_found_under_its_keyed_or_its_plain_digest(key, step):
    assert stored.step_of_file(facts({key: 0}), "ab", REFERENCES) == step


def test_the_key_of_final_tensors_is_plain_only_if_the_job_has_it_so():
    path = ("global", "best", DictKey("private"))
    plain = "average or copy best.private"
    assert stored.final_key(facts({plain: ["blob"]}), path, REFERENCES) == plain
    assert "private" not in stored.final_key(facts({}), path, REFERENCES)


@pytest.mark.parametrize("key", ["average 0", "average of epochs 0"])
def test_an_average_that_is_stored_as_weights_is_found(key):
    paths = [("ema", 0), ("ema", 1), ("scheduler", 0)]
    assert stored.averages_as_weights(facts({key: ["blob", {}]}), paths) == {("ema", 0): ["blob", {}]}
