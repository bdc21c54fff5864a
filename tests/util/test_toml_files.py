"""TOML as people save it, and the line that a message names."""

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
    assert file.place(("rounds", "quorum")).endswith("a.toml, line 8")


@pytest.mark.parametrize(
    ("key", "line"),
    [
        (("name",), 1),
        (("limits", "tape_length"), 2),
        (("rounds", "later_inner_steps"), 5),
        (("rounds", "quorum"), 8),
        (("workers", 0, "name"), 11),
        (("workers", 1, "name"), 13),
        (("workers", 1, "upload"), 12),  # which is missing: where its table begins
    ],
)
def test_the_line_of_a_key(tmp_path, key, line):
    assert read(tmp_path, TEXT.encode()).place(key).endswith(f"a.toml, line {line}")


def test_a_key_that_is_not_there_has_the_file_alone(tmp_path):
    assert read(tmp_path, TEXT.encode()).place(("serving", "gate")).endswith("a.toml")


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
