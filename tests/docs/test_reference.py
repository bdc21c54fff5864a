"""The generated reference is complete and current."""

import re

import anabranch
from scripts import reference


def test_the_reference_matches_the_code():
    stale = [block for page, block, text in reference.sections() if text not in (reference.DOCS / page).read_text()]
    assert not stale, "run `make docs`"


def test_every_export_and_session_member_is_documented():
    page = (reference.DOCS / "reference/api.md").read_text()
    for name in set(anabranch.__all__) - {"__version__"}:
        assert f"### anabranch.{name}\n" in page
    for name in {name for name in vars(anabranch.Participation) if not name.startswith("_")} - reference.INTERNAL:
        assert re.search(rf"`(session\.)?{name}\b", page), name
