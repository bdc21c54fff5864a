"""Record files are read alike however a spreadsheet or an editor saved them."""

import pytest

from anabranch.errors import UsageError
from anabranch.workers.data.records import TextColumn, rows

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
        found = [row.record for row in rows(path, None)]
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
