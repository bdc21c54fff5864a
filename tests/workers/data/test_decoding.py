"""A data file gives the same text however it was saved, or a message that names the cause."""

import sys

import pytest

from anabranch.errors import UsageError
from anabranch.workers.data import decoding
from anabranch.workers.data.decoding import TextFile, check_encoding

SENTENCE = "Füße, naïve Œuvre, 東京 🙂 — \r\n"
GERMAN = "Die Gänse fahren über die Brücke.\n"
RUSSIAN = "Как дела? Спасибо, всё хорошо.\n"
ENGLISH = "A line that fits every code page.\n"


@pytest.fixture
def saved(tmp_path):
    def save(data, named=""):
        (tmp_path / "a.txt").write_bytes(data)
        return TextFile(tmp_path / "a.txt", named)

    return save


def whole(file):
    return "".join(file.pieces(10**9))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("piece_bytes", [5, 1 << 20])
def test_each_form_of_unicode_gives_the_same_text(saved, monkeypatch, caplog, encoding, piece_bytes):
    monkeypatch.setattr(decoding, "PIECE_BYTES", piece_bytes)
    data = (SENTENCE * 3).encode(encoding)
    assert whole(saved(data)) == SENTENCE * 3
    assert list(saved(data).lines()) == [SENTENCE.replace("\r", "")] * 3
    assert not caplog.records


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (GERMAN, "cp1252"),
        ("Où est le café ? Près de l’hôtel.\n", "cp1252"),
        ("He said “yes” – it’s 10 €.\n", "cp1252"),
        ("café", "cp1252"),  # Its last byte looks like the beginning of a character.
        (RUSSIAN, "cp1251"),
        ("Zażółć gęślą jaźń, proszę.\n", "cp1250"),
        ("今日はとても良い天気ですね。\n", "cp932"),
        ("오늘은 날씨가 정말 좋습니다.\n", "cp949"),
        ("今天的天气非常好，我们去公园吧。\n", "gb18030"),
        ("今天的天氣非常好，我們去公園吧。\n", "cp950"),
    ],
)
@pytest.mark.parametrize("plain_lines", [0, 50_000])
def test_a_windows_code_page_is_detected_and_named(saved, caplog, text, encoding, plain_lines):
    text = ENGLISH * plain_lines + text
    assert whole(saved(text.encode(encoding))) == text
    assert "is not UTF-8, and is read as" in caplog.text


def test_a_long_line_in_a_code_page_with_wide_characters_is_detected(saved):
    text = "a" + "今日はとても良い天気ですね。" * 5000
    assert whole(saved(text.encode("cp932"))) == text


def test_a_folder_gets_one_warning(tmp_path, caplog):
    for name in "abc":
        (tmp_path / name).write_text(GERMAN, "cp1252")
        whole(TextFile(tmp_path / name))
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    ("text", "encoding", "words"),
    [
        ('"Да" or no\t1', "cp1251", "may be cp125. .* or cp125"),
        (GERMAN, "mac-roman", r"may be mac-roman \('Gänse'\)"),
        (RUSSIAN, "koi8-r", "may be koi8-r"),
    ],
)
def test_an_uncertain_code_page_must_be_named(saved, text, encoding, words):
    with pytest.raises(UsageError, match=f"a.txt is not UTF-8, and {words}.* task.options.encoding"):
        whole(saved(text.encode(encoding)))
    assert whole(saved(text.encode(encoding), encoding)) == text


@pytest.mark.parametrize("named", ["cp1250", "cp850"])
def test_a_named_encoding_beats_the_detection(saved, named):
    data = GERMAN.encode("cp1252")
    assert whole(saved(data, named)) == data.decode(named)


@pytest.mark.parametrize("named", ["utf-16-le", "iso2022-jp"])
def test_a_named_encoding_whose_bytes_look_like_ascii_applies(saved, named):
    assert whole(saved("あい".encode(named), named)) == "あい"


def test_utf_8_is_not_garbled_by_the_encoding_of_other_files(saved, caplog):
    assert whole(saved(GERMAN.encode(), "cp1251")) == GERMAN
    assert "a.txt is utf-8 and is read as such" in caplog.text


@pytest.mark.parametrize(
    ("data", "named", "words"),
    [
        (b"seven..\xe9.", "utf-8", "is not utf-8: byte 0xe9 at 7;"),
        (b"seven..\xc3", "utf-8", "is not utf-8: byte 0xc3 at 7;"),
        (b"seven..\x98", "cp1251", "is not cp1251: byte 0x98 at 7;"),
        ("äöü".encode() + b"\xe9 ", "", "is not utf-8: byte 0xe9 at 6;"),
        ("äöü".encode()[:-1], "", "is not utf-8: byte 0xc3 at 4;"),
        ("text".encode("utf-16")[:-1], "", "is not utf-16: byte 0x74 at 8;"),
    ],
)
@pytest.mark.parametrize("piece_bytes", [4, 100])
def test_a_byte_that_does_not_fit_is_named_with_its_place(saved, monkeypatch, data, named, words, piece_bytes):
    monkeypatch.setattr(decoding, "PIECE_BYTES", piece_bytes)
    with pytest.raises(UsageError, match=f"a.txt {words} save the file as UTF-8"):
        whole(saved(data, named))


@pytest.mark.parametrize("lines", [5, 200_000])
def test_utf_8_lines_in_a_code_page_are_not_garbled_silently(saved, caplog, lines):
    data = GERMAN.encode("cp1252") * lines + GERMAN.encode()
    with pytest.raises(UsageError, match=f"mixes encodings: the line at byte {len(GERMAN) * lines:,} is UTF-8"):
        whole(saved(data))
    whole(saved(data, "cp1252"))
    assert "has lines that look like UTF-8, but is read as cp1252" in caplog.text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252", "utf-16-le"])
def test_lines_count_the_bytes_of_the_file(saved, encoding):
    data = f"a\rb\r\n\n{GERMAN}last".encode(encoding)
    file = saved(data)
    assert list(file.lines()) == ["a\n", "b\n", "\n", GERMAN, "last\n"]
    assert file.read == len(data)


def test_a_limit_may_fall_within_a_character(saved):
    file = saved("aä".encode())
    assert (list(file.pieces(2)), file.cut_character, file.read) == (["a"], b"\xc3", 2)


def test_without_chardet_the_encoding_must_be_named(saved, monkeypatch):
    monkeypatch.setitem(sys.modules, "chardet", None)
    with pytest.raises(UsageError, match=r"task\.options\.encoding, or pip install chardet"):
        whole(saved(GERMAN.encode("cp1252")))
    assert whole(saved(GERMAN.encode("utf-16"))) == whole(saved(GERMAN.encode("cp1252"), "cp1252")) == GERMAN


@pytest.mark.parametrize("name", ["utf-9", "hex", "a\0b"])
def test_an_encoding_that_is_none_is_refused(name):
    assert check_encoding(name) is not None
    assert check_encoding("latin-1") is None
