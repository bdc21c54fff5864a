"""How what people type is read, whether it is an option, a setting, a variable or part of a URL."""

import unicodedata
from pathlib import Path

import pytest

from anabranch._util import values
from anabranch.errors import UsageError


@pytest.mark.parametrize(
    ("read", "text", "value"),
    [
        (values.seconds, "300", 300),
        (values.seconds, "5 min", 300),
        (values.seconds, "1h30m", 5400),
        (values.seconds, "250 ms", 0.25),
        (values.seconds, "1_000", 1000),
        (values.minutes, "2", 2),
        (values.minutes, "90 s", 1.5),
        (values.hours, "2 d", 48),
        (values.megabytes, "500", 500),
        (values.megabytes, "2 GB", 2000),
        (values.megabytes, "1GiB", 1073.741824),
        (values.count, "125M", 125e6),
        (values.count, "7B", 7e9),
        (values.count, "1e9", 1e9),
        (values.bytes_per_s, "20Mbit", 2.5e6),
        (values.bytes_per_s, "20 mbit/s", 2.5e6),
        (values.bytes_per_s, "20Mbps", 2.5e6),
        (values.bytes_per_s, "2.5 MB/s", 2.5e6),
    ],
)
def test_numbers_with_units(read, text, value):
    assert read(text) == pytest.approx(value)


@pytest.mark.parametrize(
    ("read", "texts"),
    [
        (values.seconds, ["", "5 mn", "-3", "1,5", "inf", "nan", "5 5", "2m30"]),
        (values.megabytes, ["2 XB", "-1", "much"]),
        (
            values.bytes_per_s,
            ["", "0Mbit", "20", "20 MB", "20Mb/s", "fast"],
        ),  # a rate names bits or bytes, per second
    ],
)
def test_what_is_no_number_of_that_kind_is_refused_with_what_is_allowed(read, texts):
    for text in texts:
        with pytest.raises(ValueError, match="as in"):
            read(text)


def test_a_keys_name_says_the_unit():
    given = {"every_s": "5 min", "serving.max_bytes_per_s": "8kbit", "tokens_per_s": "40k", "max_mb": "1GB"}
    assert [values.with_unit(key, text) for key, text in given.items()] == [300, 1000, 40_000, 1000]
    assert values.with_unit("data", "5 min") == "5 min"
    assert values.with_unit("every_s", None) is None


@pytest.mark.parametrize("text", ["'x y'", '"x y"', " x y\r\n", "\ufeffx y", "“x y”", "' x y '", "x y"])
def test_quotes_and_space_around_text_are_no_part_of_it(text):
    assert values.unquoted(text) == "x y"


def test_quotes_within_text_stay():
    assert [values.unquoted(text) for text in ("it's", "'", "'a' 'b", "")] == ["it's", "'", "'a' 'b", ""]


def test_a_tilde_is_the_home_folder(monkeypatch):
    monkeypatch.setenv("HOME", "/home/of/mine")
    assert values.folder("~/runs") == Path("/home/of/mine/runs")
    assert values.folder("runs/~") == Path("runs/~")
    with pytest.raises(UsageError, match=r"'~nobody.such/x': no home folder"):
        values.folder("~nobody.such/x")


@pytest.mark.parametrize("there", ["NFC", "NFD"])
@pytest.mark.parametrize("typed", ["NFC", "NFD"])
def test_a_folder_is_found_in_either_spelling(tmp_path, there, typed):
    (made := tmp_path / unicodedata.normalize(there, "Müller")).mkdir()
    found = values.folder(tmp_path / unicodedata.normalize(typed, "Müller") / "new")
    assert found == made / "new"


@pytest.mark.parametrize(
    ("number", "shown"),
    [
        (0.0, "0"),
        (0.000123, "0.00012"),
        (0.5, "0.5"),
        (1.25, "1.2"),
        (99.9, "100"),
        (118.4, "120"),
        (1.2e7, "12000000"),
    ],
)
def test_measured_numbers_are_never_powers_of_ten(number, shown):
    assert values.brief(number) == shown
