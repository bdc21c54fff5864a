"""Record files are read alike however a spreadsheet or an editor saved them."""

import csv

import pytest

from anabranch.errors import UsageError
from anabranch.workers.data import chat_tokens
from anabranch.workers.data.records import TextColumn, only, rows
from anabranch.workers.data.text_files import text_files

TABLE = 'q|a\n"Größe, ""x"";\ny"|007\nNA|1,5\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_saved_forms_give_the_same_records(tmp_path, encoding, newline):
    lines = [r'{"q": "Größe, \"x\";\ny", "a": "007"}', '{"q": "NA", "a": "1,5"}']
    for name, text in {
        "comma.csv": TABLE.replace("1,5", '"1,5"').replace("|", ","),
        "hint.csv": "sep=;\n" + TABLE.replace("|", ";"),
        "title.tsv": f"Export|\n\n{TABLE}|\n".replace("|", "\t"),
        "a.jsonl": "\n\n".join(lines),
        "a.json": f"[\n{','.join(lines)}\n]",
    }.items():
        (path := tmp_path / name).write_text(text, encoding, newline=newline)
        found = [row.record for row in rows(path, "", only("q"))]
        assert found == [{"q": 'Größe, "x";\ny', "a": "007"}, {"q": "NA", "a": "1,5"}], name


def test_unquoted_tsv_keeps_its_quotes_and_uses_the_named_encoding(tmp_path):
    (path := tmp_path / "a.tsv").write_text('Q\tA\n"Да" or no\t1\n', "cp1251")
    assert list(TextColumn(path, "q", "cp1251")) == ['"Да" or no']


@pytest.mark.parametrize(
    ("text", "message"),
    [("q,q\n1,2\n", "several columns"), ('q,a\n1,"2\n3,4\n', "line 2: "), ("q,a\n1,2,3\n", "line 2: .* more cells")],
)
def test_an_ambiguous_table_is_refused(tmp_path, text, message):
    (path := tmp_path / "a.csv").write_text(text)
    with pytest.raises(UsageError, match=message):
        list(TextColumn(path, "q"))


def conversations(place, **options):
    source = chat_tokens.ChatSource(place, 10**9, **options)
    return [row.record for row in chat_tokens._rows(source, chat_tokens._files(source), [])]


def write_table(path, table, encoding="utf-8", delimiter=","):
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows(table)
    return path


ANSWERS = {
    "Markdown": "Here:\n| question | answer |\n| --- | --- |\n" + "| a | b |\n" * 20,
    "code": 'for (i = 0; i < n; i++) {\n\tx = f(i);\tprint("a;b");\n}\n' * 10,
    "another table": "prompt;completion\n" + "a;b\n" * 20,
}


@pytest.mark.parametrize("answer", ANSWERS)
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_the_content_of_cells_does_not_choose_the_delimiter(tmp_path, answer, delimiter):
    table = [("prompt", "completion"), *[(f"Question {n}?", ANSWERS[answer]) for n in range(5)]]
    for name in ("a.csv", "b.tsv"):
        write_table(tmp_path / name, table, delimiter=delimiter)
    assert conversations(tmp_path) == [{"prompt": q, "completion": a} for q, a in table[1:]] * 2


@pytest.mark.parametrize("row", [("Plans?", ANSWERS["Markdown"]), ("What is this?", "text")])
def test_a_cell_is_not_taken_for_the_header(tmp_path, row):
    write_table(tmp_path / "a.csv", [("title", "body"), row, ("Why?", "Because.")])
    with pytest.raises(UsageError, match="has the columns title, body; conversations need"):
        conversations(tmp_path)
    assert len(conversations(tmp_path, columns="prompt=title,completion=body")) == 2


@pytest.mark.parametrize("separator", [";", ",", "\t", " |"])
@pytest.mark.parametrize("title", ["", "My notes\n\n"])
def test_a_single_column_keeps_its_rows(tmp_path, separator, title):
    texts = [f"Row {n}{separator} and more" for n in range(5)]
    (path := tmp_path / "a.csv").write_text(title + "\n".join(["text", *texts, '"in, ""quotes"""']))
    assert list(TextColumn(path, "text")) == [*texts, 'in, "quotes"']


@pytest.mark.parametrize("title", ["Export", "Conversations\n", "Export, March;\n;", "Author;Ann\nDate;2024"])
def test_lines_above_the_header_are_skipped_with_a_warning(tmp_path, caplog, title):
    (tmp_path / "a.csv").write_text(f"{title}\nPrompt;Completion\nq;a\n")
    assert conversations(tmp_path) == [{"Prompt": "q", "Completion": "a"}]
    assert "so the lines above it are skipped" in caplog.text


def test_each_table_of_a_folder_has_its_own_encoding(tmp_path):
    answers = {"cp1251": "Спасибо, всё хорошо.", "cp1252": "Schöne Grüße aus Köln.", "utf-16": "東京"}
    for encoding, answer in answers.items():
        write_table(tmp_path / f"{encoding}.csv", [("prompt", "completion"), ("q", answer)], encoding, ";")
    assert [record["completion"] for record in conversations(tmp_path)] == list(answers.values())


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("b.csv", b'prompt,completion\nq,"a\nq,a\n', "b.csv, line 2: a quoted cell is malformed"),
        ("b.csv", b"prompt,completion,prompt\nq,a,q\n", "b.csv has several columns"),
        ("b.csv", "prompt,completion\nq,Die Gänse fahren über".encode("mac-roman"), "b.csv is not UTF-8"),
        ("b.json", '[{"prompt": "Die Gänse fahren über"}]'.encode("mac-roman"), "b.json is not UTF-8"),
    ],
)
def test_an_unreadable_file_in_a_folder_is_an_error(tmp_path, name, data, message):
    write_table(tmp_path / "a.csv", [("prompt", "completion"), ("q", "a")])
    (tmp_path / name).write_bytes(data)
    with pytest.raises(UsageError, match=message):
        conversations(tmp_path)
    with pytest.raises(UsageError, match=message):
        [list(TextColumn(path, "prompt")) for path in text_files(tmp_path, "prompt")]


def test_a_table_with_other_columns_is_skipped_with_a_warning(tmp_path, caplog):
    write_table(tmp_path / "a.csv", [("prompt", "completion"), ("q", "a")])
    (tmp_path / "b.csv").write_text('id,id\n1,"2\n')
    assert len(conversations(tmp_path)) == 1
    assert "skipped 1 of 2 files" in caplog.text
