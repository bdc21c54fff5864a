"""The byte corpus: which files, the split, and the windows."""

from __future__ import annotations

import gzip
import importlib
import json
import os
import re
import subprocess
import sys
import unicodedata
from pathlib import Path

import numpy as np
import pytest

from anabranch.errors import UsageError
from anabranch.workers.data import corpus as data
from anabranch.workers.data.corpus import (
    ByteCorpus,
    load_corpus,
    sides,
    text_files,
)
from anabranch.workers.data.records import TextColumn, only, rows
from anabranch.workers.data.text_files import Beyond, is_heldout, record_files


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Two hundred small files; file n consists of its own number."""
    for number in range(200):
        path = tmp_path / f"part{number % 7}" / f"{number:03}.txt"
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"{number:03} " * 50)
    (tmp_path / "picture.png").write_bytes(b"\x89PNG")
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config.txt").write_text("not text to train on")
    return tmp_path


def test_the_standard_library_is_the_default() -> None:
    files = text_files(None)
    names = {path.name for path in files}
    assert {"argparse.py", "shutil.py"} <= names
    parts = {part for path in files for part in path.parts[-3:-1]}
    assert parts.isdisjoint({"site-packages", "dist-packages", "test", "idlelib", "__pycache__"})
    assert files == text_files(None)
    corpus = load_corpus()
    assert corpus is load_corpus()
    assert corpus.train.size > 4_000_000
    assert 0.01 < corpus.heldout.size / corpus.train.size < 0.12


def test_a_folder_is_read_in_a_fixed_order(folder: Path) -> None:
    files = text_files(folder)
    assert len(files) == 200
    assert files == sorted(files, key=lambda path: path.relative_to(folder).as_posix())


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (True, r"^no text files in .*/empty: expected an extension such as \.c .* \.yml, outside of \.git, "),
        (False, r"^data folder .*/empty is not a folder: name one that holds text files, or a file$"),
    ],
)
def test_a_folder_without_text_says_so(tmp_path: Path, make: bool, said: str) -> None:
    folder = tmp_path / "empty"
    if make:
        folder.mkdir()
    with pytest.raises(UsageError, match=said):
        text_files(folder)


def test_held_out_files_are_not_trained_on(folder: Path) -> None:
    corpus = ByteCorpus.load(folder)
    train = set(corpus.train.tobytes().decode().split())
    heldout = set(corpus.heldout.tobytes().decode().split())
    assert train.isdisjoint(heldout)
    assert len(train) + len(heldout) == 200
    assert 3 <= len(heldout) <= 25
    for number in heldout:
        assert is_heldout(f"part{int(number) % 7}/{number}.txt")


def test_a_single_file_gives_its_end_to_the_held_out_text(tmp_path: Path) -> None:
    (tmp_path / "only.txt").write_bytes(bytes(range(32, 127)) * 20)
    corpus = ByteCorpus.load(tmp_path)
    assert corpus.train.size + corpus.heldout.size == 1901
    assert corpus.heldout.size == 95


@pytest.mark.parametrize("others", [[], ["README.md"]])
def test_the_one_large_file_is_trained_on_whatever_it_is_called(tmp_path: Path, others: list[str]) -> None:
    """A name may say that a file is held out, which is no use if it is nearly all the text."""
    assert is_heldout("books.txt")
    assert not is_heldout("README.md")
    (tmp_path / "books.txt").write_text("b" * 100_000)
    for name in others:
        (tmp_path / name).write_text("a" * 1000)
    place = tmp_path if others else tmp_path / "books.txt"
    found = ByteCorpus.load(place, max_bytes=50_000)
    assert found.train.tobytes().count(b"b") > 40_000
    assert 2000 < found.heldout.size < 3000


def test_of_two_files_alike_in_size_none_is_held_out(tmp_path):
    """But their end is, or half of the text would train nobody."""
    for name in ("books.txt", "README.md"):
        (tmp_path / name).write_text("a" * 1000)
    [(train, _), (heldout, _)] = sides(files := text_files(tmp_path), tmp_path, 10**6)
    assert (train, heldout) == (files, [])


def test_what_programs_keep_beside_files_is_no_text(tmp_path: Path) -> None:
    """macOS on other disks, and in archives in a folder of its own; Jupyter has copies."""
    (tmp_path / ".ipynb_checkpoints").mkdir()
    (tmp_path / ".ipynb_checkpoints" / "a-checkpoint.txt").write_text("text " * 20)
    for name in ("a.txt", "b.txt"):
        (tmp_path / name).write_text("text " * 20)
    (tmp_path / "__MACOSX").mkdir()
    for place in (tmp_path / "__MACOSX", tmp_path):
        (place / "._a.txt").write_bytes(b"\x00\x05\x16\x07\x00\x02\x00\x00Mac OS X" + bytes(100))
    assert [path.name for path in text_files(tmp_path)] == ["a.txt", "b.txt"]


@pytest.mark.parametrize("beside", ["data/appendonly.aof", "journal/1.msgpack", "checkpoints/1-0-a/manifest.json"])
def test_a_run_directory_is_no_text(tmp_path: Path, beside: str) -> None:
    """Whoever keeps runs beside the notes had another dataset with each event."""
    (tmp_path / "a.txt").write_text("text")
    for name in ("tape.jsonl", beside):
        (path := tmp_path / "runs" / "mine" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text("{}")
    assert [path.name for path in text_files(tmp_path)] == ["a.txt"]


def test_an_empty_file_is_too_little(tmp_path: Path) -> None:
    (tmp_path / "only.txt").touch()
    with pytest.raises(UsageError, match="some kilobytes"):
        ByteCorpus.load(tmp_path)


def test_the_size_is_capped(folder: Path) -> None:
    corpus = ByteCorpus.load(folder, max_bytes=10_000)
    assert corpus.train.size <= 9501
    assert corpus.heldout.size <= 501


def test_random_windows_are_text_and_repeat_with_their_seed(folder: Path, seed: int) -> None:
    corpus = ByteCorpus.load(folder)
    windows = corpus.random_windows(np.random.default_rng(seed), 5, 16)
    assert windows.shape == (5, 17)
    assert windows.dtype == np.uint8
    text = corpus.train.tobytes()
    assert all(window.tobytes() in text for window in windows)
    again = corpus.random_windows(np.random.default_rng(seed), 5, 16)
    assert np.array_equal(windows, again)


def test_every_byte_is_trained_on() -> None:
    text = np.arange(18, dtype=np.uint8)
    windows = ByteCorpus(text, text).random_windows(np.random.default_rng(0), 64, 16)
    assert {bytes(window) for window in windows} == {bytes(text[:17]), bytes(text[1:])}


def test_held_out_windows_are_fixed_and_cover_the_text(folder: Path) -> None:
    corpus = ByteCorpus.load(folder)
    windows = corpus.heldout_windows(9, 16)
    assert windows.shape == (9, 17)
    assert np.array_equal(windows, corpus.heldout_windows(9, 16))
    assert np.array_equal(windows[0], corpus.heldout[:17])
    assert np.array_equal(windows[-1], corpus.heldout[-17:])


def test_a_window_longer_than_the_text_is_refused(tmp_path: Path) -> None:
    (tmp_path / "only.txt").write_text("short " * 10)
    corpus = ByteCorpus.load(tmp_path)
    with pytest.raises(UsageError, match="smaller `context`"):
        corpus.heldout_windows(1, 64)


def test_a_small_file_that_alone_is_held_out_is_measured_on(tmp_path: Path) -> None:
    assert is_heldout("books.txt")
    (tmp_path / "books.txt").write_text("a note of a few words")
    (tmp_path / "README.md").write_text("long " * 1000)
    windows = ByteCorpus.load(tmp_path).heldout_windows(3, 64)
    assert {bytes(window) for window in windows} == {b"a note of a few words\n"}


# --- encodings --------------------------------------------------------------------------------------------


def test_a_twentieth_of_what_is_read_is_held_out(tmp_path: Path) -> None:
    files = [tmp_path / f"{number}.txt" for number in range(200)]
    for path in files:
        path.write_text("x")
    (train, train_bytes), (heldout, heldout_bytes) = sides(files, tmp_path, 10_000)
    assert (train_bytes, heldout_bytes) == (9500, 500)
    assert heldout == [path for path in files if is_heldout(path.name)] != []
    assert train == [path for path in files if path not in heldout]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1251"])
def test_text_becomes_utf_8(tmp_path, encoding):
    text = "Как дела? Спасибо, всё хорошо.\n" * 100
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    assert everything(ByteCorpus.load(tmp_path)) == text + "\n"


def test_a_limit_within_a_character_keeps_the_bytes_of_utf_8(tmp_path):
    """The fingerprints of stored runs depend on them."""
    (tmp_path / "a.txt").write_text("ä" * 1000, "utf-8")
    corpus = ByteCorpus.load(tmp_path, max_bytes=1002)
    assert corpus.train.tobytes() + corpus.heldout.tobytes() == ("ä" * 1000).encode()[:951] + b"\n"


@pytest.mark.processes
def test_data_needs_no_torch() -> None:
    code = "import sys, anabranch.workers.data.corpus; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_one_file_in_another_encoding_spoils_no_other(tmp_path, caplog):
    """What the refusal advises is followed here."""
    for number in range(9):
        (tmp_path / f"{number}.txt").write_text("Gänse " * 50, "utf-8")
    (tmp_path / "old.txt").write_text("Brücke " * 50, "latin-1")
    (tmp_path / "plain.txt").write_text("plain " * 50)  # in any encoding
    with pytest.raises(UsageError, match=r"old\.txt is not utf-8: .* task\.options\.encoding"):
        ByteCorpus.load(tmp_path, encoding="utf-8")
    text = everything(ByteCorpus.load(tmp_path, encoding="latin-1"))
    assert (text.count("Gänse "), text.count("Brücke "), text.count("Ã")) == (450, 50, 0)
    assert "is utf-8 and is read as such" in caplog.text


def test_marks_at_the_start_of_files_are_no_text(tmp_path):
    for number in range(30):
        (tmp_path / f"{number}.txt").write_text("ab", "utf-8-sig")
    for encoding in ("", "utf-8"):
        assert set(everything(ByteCorpus.load(tmp_path, encoding=encoding))) == set("ab\n")


# --- what is left out -------------------------------------------------------------------------------------


def everything(corpus: ByteCorpus) -> str:
    return (corpus.train.tobytes() + corpus.heldout.tobytes()).decode()


def names(found: list[Path]) -> list[str]:
    return [path.name for path in found]


def test_text_without_a_known_ending_is_read_if_it_is_the_larger_part(tmp_path, caplog):
    (tmp_path / "README.md").write_text("about " * 10)
    (tmp_path / "wiki_00").write_text("text " * 100)
    (tmp_path / "picture").write_bytes(bytes(1000))
    (tmp_path / ".hidden").write_text("text " * 100)
    assert names(text_files(tmp_path)) == ["README.md", "wiki_00"]
    assert "such as picture: 1 without extension" in caplog.text
    (tmp_path / "README.md").write_text("about " * 1000)
    caplog.clear()
    assert names(text_files(tmp_path)) == ["README.md"]
    assert "reading 6 kB as text; skipped 1.5 kB, such as picture: 2 without extension; give text" in caplog.text


def test_one_line_names_what_is_left_out_by_its_endings(tmp_path, caplog):
    """The most frequent ones; what is none of them is counted."""
    (tmp_path / "README.md").write_text("about " * 1000)
    for name in ("a.gz", "b.gz", "c.png", "d.png", "e.png", "f.so", "g.o", "h.pyc", "i.mp3", "j"):
        (tmp_path / name).write_bytes(bytes(100))
    text_files(tmp_path)
    assert caplog.messages == [
        f"{tmp_path}: reading 6 kB as text; skipped 1 kB, such as a.gz: 3 .png, 2 .gz, 1 .so, 1 .o, 1 .pyc, "
        "2 other kinds; give text files a .txt extension or their own folder"
    ]


def test_an_ending_counts_as_no_text_after_three_files_that_are_none(tmp_path):
    """A folder may hold millions of pictures. Files without an ending say nothing of each other."""
    for name, is_text in {
        "a1.raw": False,
        "a2.raw": False,
        "a3.raw": False,
        "a4.raw": True,
        "b1.out": True,
        "b2.out": False,
        "b3.out": False,
        "b4.out": False,
        "b5.out": True,
        "c1": False,
        "c2": False,
        "c3": False,
        "c4": True,
        "d.empty": None,
    }.items():
        (tmp_path / name).write_bytes(b"" if is_text is None else b"text " * 20 if is_text else b"text\0")
    (tmp_path / "e.utf").write_text("text", "utf-16")
    assert names(text_files(tmp_path)) == ["b1.out", "b5.out", "c4", "e.utf"]


def test_a_folder_that_cannot_be_entered_is_named(tmp_path, monkeypatch, caplog):
    (tmp_path / "a.txt").write_text("text")
    (closed := tmp_path / "closed").mkdir()
    enter = os.scandir

    def scandir(place):
        if Path(place) == closed:
            raise PermissionError(13, "Permission denied", str(place))
        return enter(place)

    monkeypatch.setattr(os, "scandir", scandir)
    assert names(text_files(tmp_path)) == ["a.txt"]
    assert caplog.messages == [f"skipped in {tmp_path}: {closed} cannot be read (Permission denied)"]


def test_linked_folders_are_read_if_they_are_the_larger_part_and_once(tmp_path, caplog):
    (data := tmp_path / "data").mkdir()
    (far := tmp_path / "far").mkdir()
    (data / "README.md").write_text("about " * 10)
    (far / "a.txt").write_text("text " * 100)
    (far / "back").symlink_to(data)
    (data / "one").symlink_to(far)
    (data / "two").symlink_to(far)
    assert names(text_files(data)) == ["README.md", "a.txt"]
    (data / "README.md").write_text("about " * 1000)
    assert names(text_files(data)) == ["README.md"]
    assert "1 in linked folders" in caplog.text


def test_what_is_beyond_the_limit_is_told(folder, caplog):
    ByteCorpus.load(folder, max_bytes=10_000)
    [line] = [record.message for record in caplog.records if "max_mb" in record.message]
    assert re.search(
        r"skipped 3\d(\.\d)? kB in 1\d\d files, starting at .* limit is task\.options\.max_mb = 0\.01 ", line
    )


def test_of_a_file_that_is_read_in_part_the_rest_is_left_out(tmp_path):
    (path := tmp_path / "a.txt").write_text("x" * 5000)
    beyond = Beyond()
    beyond.add(path, 2000)
    assert beyond.line(tmp_path, 2000).startswith(f"{tmp_path}: skipped 3 kB in 1 files, starting at {path}")


def test_a_single_file_will_do(tmp_path):
    (tmp_path / "a.txt").write_text("one " * 500)
    (tmp_path / "b.txt").write_text("two " * 500)
    assert set(everything(ByteCorpus.load(tmp_path / "a.txt")).split()) == {"one"}


def test_a_single_file_that_is_no_text_is_refused(tmp_path):
    (path := tmp_path / "a.txt.gz").write_bytes(gzip.compress(b"text" * 1000))
    with pytest.raises(UsageError, match=r"a\.txt\.gz is not text: unpack or convert it"):
        text_files(path)
    with pytest.raises(UsageError, match=r"select the text column"):
        text_files(write_records(tmp_path / "a.parquet"))


def test_accented_names_are_alike_on_every_machine(tmp_path):
    """macOS stores `ü` as `u` and two dots: the same files are held out, in the same order."""
    found = []
    for form in ("NFC", "NFD"):
        (root := tmp_path / form).mkdir()
        for number in range(100):
            (root / unicodedata.normalize(form, f"ü{number}.txt")).write_text("x")
            (root / f"uz{number}.txt").write_text("x")
        files = text_files(root)
        split = [[unicodedata.normalize("NFC", path.name) for path in part] for part, _ in sides(files, root, 1)]
        assert all(split)
        found.append((split, [unicodedata.normalize("NFC", name) for name in names(files)]))
    assert found[0] == found[1]


# --- records ----------------------------------------------------------------------------------------------

ROWS = [{"id": 1, "text": "Füße"}, {"id": 2, "text": None}, {"id": 3, "text": "zwei\nZeilen"}]


def write_records(path: Path) -> Path:
    if path.suffix == ".parquet":
        pyarrow = importlib.import_module("pyarrow")
        importlib.import_module("pyarrow.parquet").write_table(pyarrow.Table.from_pylist(ROWS * 200), path)
    elif path.suffix == ".json":
        path.write_text(json.dumps(ROWS * 200, indent=1))
    else:
        lines = "\r\n".join(json.dumps(row, ensure_ascii=False) for row in ROWS * 200)
        path.write_text(lines + "\n\n", "utf-8-sig", newline="")
    return path


@pytest.mark.parametrize("name", ["a.jsonl", "a.ndjson", "a.json", "a.parquet"])
def test_the_text_of_a_column(tmp_path, name, caplog):
    text = everything(ByteCorpus.load(write_records(tmp_path / name), column="text"))
    assert text == "Füße\nzwei\nZeilen\n" * 200
    assert f"{name}: 200 of 600 records have no text in 'text'" in caplog.text
    with pytest.raises(UsageError, match=rf"{name} has no column 'texts', but id, text: name one"):
        text_files(tmp_path, "texts")
    with pytest.raises(UsageError, match=r"id = 1 is not text: name another column"):
        ByteCorpus.load(tmp_path, column="id")


def test_records_without_a_column_say_what_to_do(tmp_path, caplog):
    write_records(tmp_path / "a.parquet")
    with pytest.raises(UsageError, match=r"a\.parquet: select the text column .* \(available: id, text\)"):
        text_files(tmp_path)
    write_records(tmp_path / "b.jsonl")
    assert names(text_files(tmp_path)) == ["b.jsonl"]
    assert "such as a.parquet: 1 .parquet; select the text column" in caplog.text
    assert "1 files are JSON lines" in caplog.text


def test_records_that_cannot_be_read_spoil_no_text(tmp_path, caplog):
    (tmp_path / "a.jsonl").write_text('{"text": ' * 100)
    (tmp_path / "b.parquet").write_text("none")
    assert names(text_files(tmp_path)) == ["a.jsonl"]
    assert "select the text column with task.options.column" in caplog.text


def test_whoever_has_a_table_is_told_how_to_save_it(tmp_path: Path) -> None:
    (path := tmp_path / "answers.xlsx").write_text("question,answer\na,b\n")
    with pytest.raises(UsageError, match=r"answers\.xlsx: workbooks are not supported: save the sheet as CSV"):
        ByteCorpus.load(path, column="answer")


def test_a_column_needs_data() -> None:
    """Whoever forgot --data was told that Python's sources are no JSON."""
    with pytest.raises(UsageError, match=r"column = 'text', but no data is set: .* with --data"):
        ByteCorpus.load(None, column="text")


def test_settings_beside_records_stop_nobody(tmp_path, caplog):
    """Programs write comments into files that are called JSON."""
    settings = tmp_path / "settings.json"
    settings.write_text("{\n  // of an editor\n}")
    with pytest.raises(UsageError, match=r"settings\.json: not JSON"):
        text_files(tmp_path, "text")
    (tmp_path / "data.jsonl").write_text('{"text": "words"}\n')
    assert text_files(tmp_path, "text") == [tmp_path / "data.jsonl"]
    assert f"skipped 1 of 2 files; for example, {settings}: not JSON" in caplog.text
    (tmp_path / "more.jsonl").write_text('{"text": "words"}\n{"text": ')
    with pytest.raises(UsageError, match=r"more\.jsonl, line 2: not JSON"):  # that is data
        text_files(tmp_path, "text")


def test_files_of_records_are_found_by_their_endings(tmp_path):
    with pytest.raises(UsageError, match=r"^data folder .*/missing is not a folder: name one that holds text files"):
        record_files(tmp_path / "missing")
    (tmp_path / "README.md").write_text("about")
    for found in (record_files, lambda place: text_files(place, "text")):
        with pytest.raises(UsageError, match=r"^no record files in .*: a column requires one of .*\.jsonl"):
            found(tmp_path)
    (tmp_path / "far").mkdir()
    for name in ("b.JSONL", "far/a.parquet", "a.json"):
        (tmp_path / name).write_text("{}")
    assert names(record_files(tmp_path)) == ["a.json", "b.JSONL", "a.parquet"]
    assert names(record_files(tmp_path / "README.md")) == ["README.md"], "a single one is taken as it is"


def test_a_column_takes_files_of_records_alone(tmp_path, caplog):
    write_records(tmp_path / "a.jsonl")
    (tmp_path / "README.md").write_text("about")
    (tmp_path / "infos.json").write_text('{"version": 1}')
    assert names(text_files(tmp_path, "text")) == ["a.jsonl"]
    assert "skipped 1 of 2 files, such as" in caplog.text


def test_a_list_over_many_lines_is_records_whatever_the_file_is_called(tmp_path):
    write_records(tmp_path / "a.json").rename(tmp_path / "a.jsonl")
    assert "Füße" in everything(ByteCorpus.load(tmp_path, column="text"))


def test_a_column_is_found_in_either_spelling(tmp_path):
    name, half = "Gr\xf6\xdfe", "\ud83d"
    (path := tmp_path / "a.jsonl").write_text(json.dumps({unicodedata.normalize("NFD", name): f"ab{half}"}) + "\n")
    assert list(TextColumn(path, name)) == ["ab?"]
    assert text_files(tmp_path, name) == [path]


@pytest.mark.parametrize(("text", "line"), [('{"text": "x"}\n{"text": \n', 2), ('{"text": \n{"text": "x"}\n', 1)])
def test_a_line_that_is_no_record_is_named(tmp_path, text, line):
    (path := tmp_path / "a.jsonl").write_text(text)
    with pytest.raises(UsageError, match=rf"a\.jsonl, line {line}: not JSON"):
        text_files(path, "text")


def test_one_record_over_many_lines_or_none_is_a_file_of_records(tmp_path):
    path = tmp_path / "a.json"
    for text, found in (('{\n "text": "a"\n}', [{"text": "a"}]), ("", []), ("\n", [])):
        path.write_text(text)
        assert [row.record for row in rows(path, "", only("text"), ["text"])] == found


def test_of_a_table_only_the_columns_asked_for_are_read(tmp_path):
    """Others may hold pictures."""
    _, record, *_ = next(rows(write_records(tmp_path / "a.parquet"), "", only("text"), ["text"]))
    assert record == {"text": "Füße"}


def test_the_limit_holds_for_records(tmp_path, caplog):
    corpus = ByteCorpus.load(write_records(tmp_path / "a.jsonl"), max_bytes=1000, column="text")
    assert corpus.train.size + corpus.heldout.size <= 1000
    assert "task.options.max_mb = 0.001" in caplog.text


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl", "a.json"])
def test_how_much_of_a_file_was_read_is_known(tmp_path, name):
    """Where a limit ends it, the rest is said to be left out."""
    path, texts = tmp_path / name, [{"text": "x"}] * 2500
    if path.suffix == ".parquet":
        pyarrow = importlib.import_module("pyarrow")
        importlib.import_module("pyarrow.parquet").write_table(pyarrow.Table.from_pylist(texts), path)
    elif path.suffix == ".json":
        path.write_text(json.dumps(texts))
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in texts))
    found = [read for _, record, read, _ in rows(path, "", only("text"), ["text"]) if record == texts[0]]
    assert found == [path.stat().st_size * part // 2500 for part in range(1, 2501)]


@pytest.mark.parametrize(("limit", "read", "left", "first"), [(20, 2, 4, "b"), (30, 3, 3, "b"), (60, 6, 0, None)])
def test_records_beyond_a_limit_are_counted(tmp_path, limit, read, left, first):
    """Three files of two records each, which are 10 bytes of text and 22 of the file."""
    for name in "abc":
        (tmp_path / name).write_text('{"text": "nine char"}\n' * 2)
    beyond, files = Beyond(), [tmp_path / name for name in "abc"]
    assert list(data._records(files, limit, "text", beyond)) == [b"nine char\n"] * read
    assert beyond.first == (first and tmp_path / first)
    assert (beyond.files, beyond.size) == (min(left, 2), 22 * left)


def test_a_file_that_cannot_be_read_is_named(tmp_path):
    for read in (data._texts([tmp_path], 10, Beyond(), ""), rows(tmp_path, "", only("text"))):
        with pytest.raises(UsageError, match=f"cannot read {re.escape(str(tmp_path))}: .*Is a directory"):
            next(read)


def test_parquet_needs_a_library_and_says_so(tmp_path, monkeypatch):
    write_records(tmp_path / "a.parquet")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match=r"a\.parquet: Parquet needs pyarrow: pip install pyarrow"):
        text_files(tmp_path, "text")


def test_a_line_that_is_json_and_no_record_is_named(tmp_path):
    (path := tmp_path / "a.jsonl").write_text('{"text": "x"}\n["x"]\n')
    with pytest.raises(UsageError, match=r"a\.jsonl, line 2: expected a record, such as"):
        list(TextColumn(path, "text"))
