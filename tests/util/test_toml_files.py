"""TOML as people save it, and the messages about a file that is not valid."""

import pytest

from anabranch._util.toml_files import TomlFile
from anabranch.errors import SpecError

TEXT = """\
name = "x"
limits = {tape_length = 5}

[rounds]  # quorum
later_inner_steps = [
  1,
]
quorum = 3

[[workers]]
name = "a"
[[workers]]
name = "b"
"""


def read(tmp_path, data):
    (path := tmp_path / "a.toml").write_bytes(data)
    return TomlFile.read(path, "--spec")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_marks_and_ends_of_lines_do_not_matter(tmp_path, encoding, end):
    file = read(tmp_path, TEXT.replace("\n", end).encode(encoding))
    assert file.data["rounds"]["quorum"] == 3


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ('name = "x"'.encode("utf-16"), "its encoding is UTF-16, .*save it as UTF-8"),
        ('a = 1\nname = "é"'.encode("latin-1"), "line 2: not valid TOML: byte 0xe9 is not UTF-8"),
        (b"a = 1\nb = = 2", "line 2, column 5\\): 'b = = 2'"),
        (b"```toml\na = 1\n```", "'```toml'"),  # as it was copied
        ("a\xa0= 1".encode(), r"'a\\xa0= 1'"),
    ],
)
def test_what_cannot_be_read_says_why(tmp_path, data, words):
    with pytest.raises(SpecError, match=words):
        read(tmp_path, data)
