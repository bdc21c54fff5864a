"""What the `hf` task trains on for each kind of data, as `anabranch preview` shows it."""

import json

import datasets
import pytest
import transformers
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.workers.data import chat_tokens
from anabranch.workers.data.datasets import token_file
from anabranch.workers.data.tokens import cache_folder
from anabranch.workers.tasks.hf import HFTask
from tests.support.training.tokenizer import tokenizer

Q, A = {"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}
PAIR, TRAINED, GIVEN = (
    {"question": "q", "answer": "a"},
    "<user>q</s><assistant>[[a</s>]]",
    "<user>q</s><assistant>a</s>",
)


def write(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    tokenizer().save_pretrained(folder := tmp_path_factory.mktemp("model"))
    transformers.LlamaConfig(max_position_embeddings=3000).save_pretrained(folder)
    return str(folder)


@pytest.fixture
def preview(model, tmp_path):
    def lines(data, **options):
        place = write(tmp_path / "a.jsonl", data) if isinstance(data, list) else str(data)
        return [line.strip() for line in HFTask({"model": model, "data": place, "chat": True, **options}).preview(1)]

    return lines


@pytest.mark.parametrize(
    ("row", "text", "warning"),
    [
        ({"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]}, TRAINED, ""),
        ({"Messages": json.dumps([{**Q, "role": "User"}, A])}, TRAINED, ""),
        ({"messages": [Q, {**A, "content": [{"type": "text", "text": "a"}]}]}, TRAINED, ""),
        ({"messages": [Q, {**A, "weight": 0}, Q, A]}, GIVEN + TRAINED, ""),
        ({"prompt": [Q, A, Q], "completion": [A]}, GIVEN + TRAINED, ""),
        ({**PAIR, "system": "s", "history": [["q", "a"]]}, "<system>s</s>" + TRAINED * 2, ""),
        ({"instruction": "q", "context": "c", "response": "a", "kind": 1}, TRAINED.replace("q", "q\nc"), ": kind"),
        ({"prompt": "q", "chosen": [Q, A], "rejected": [Q]}, TRAINED, ": rejected"),
        ({"messages": [{**Q, "name": "Ada"}, A]}, TRAINED, "omits 'name' of user"),
        ({**PAIR, "tools": [{"name": "add"}]}, TRAINED, "omits 'tools'"),
        ({**PAIR, "question": "q\ud83d"}, TRAINED.replace("q", "q?"), "lone surrogate"),
        ({**PAIR, "question": 7}, TRAINED.replace("q", "7"), ""),
    ],
)
def test_every_field_is_used_or_named(preview, caplog, row, text, warning):
    assert preview([row] * 2)[1] == text
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert [warning in line for line in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    "bad",
    [
        None,
        {**PAIR, "answer": None},
        {**PAIR, "answer": " "},
        {"messages": [Q]},
        {"messages": [{**Q, "content": [{"type": "image"}]}, A]},
        {"messages": [Q, {"role": "assistant", "tool_calls": [{"name": "add"}]}]},
    ],
)
def test_few_bad_rows_are_skipped_and_many_refused(preview, caplog, bad):
    assert preview([PAIR, bad, *[PAIR] * 8])[2].startswith("8 training and 1 held-out")
    assert "skipped 1 of 10 rows" in caplog.text
    assert "a.jsonl, line 2: " in caplog.text
    with pytest.raises(UsageError, match=r"4 of 10 rows are unusable.*line 7"):
        preview([PAIR] * 6 + [bad] * 4)


@pytest.mark.parametrize(
    ("lengths", "context", "longest", "cut"),
    [([2500] * 2, 0, 2519, 0), ([4000] * 2, 0, 3000, 2), ([2500] + [1] * 200, 0, 2048, 1), ([99] * 2, 50, 50, 2)],
)
def test_the_context_fits_the_data_and_truncation_is_counted(preview, caplog, lengths, context, longest, cut):
    assert preview([{**PAIR, "answer": "a" * n} for n in lengths], context=context)[3].endswith(f" {longest:,}")
    assert (f"{cut} of {len(lengths)} conversations are truncated" in caplog.text) == bool(cut)


def test_the_cache_repeats_warnings_and_notices_changes(preview, tmp_path, caplog, monkeypatch):
    first = preview(path := write(tmp_path / "a.jsonl", [PAIR, PAIR, None]))
    with monkeypatch.context() as patch:
        patch.setattr(chat_tokens, "_tokenize", None)
        assert preview(path) == first
    assert caplog.text.count("skipped 1 of 3") == 2
    [entry] = cache_folder().iterdir()
    entry.write_bytes(entry.read_bytes()[:99])
    assert preview(path) == first
    assert preview(path, template=False)[1] == "q[[a</s>]]"
    assert preview([PAIR] * 4) != first


def test_the_command_maps_columns_and_reads_an_evaluation_file(model, tmp_path, preview):
    (path := tmp_path / "a.csv").write_text("Title;Body\nq;a\nq;a\n")
    other = write(tmp_path / "b.jsonl", [{"title": "x", "body": "y"}] * 3)
    settings = ["--set=task.options.columns=prompt=Title,completion=Body", f"--set=task.options.eval_data={other}"]
    done = CliRunner().invoke(app, ["preview", "--model", model, "--data", str(path), *settings])
    assert f"{TRAINED}\n\n2 training and 3 held-out" in done.stdout
    for wrong, message in (
        ("prompt=Titel,completion=Body", "has the columns Title, Body"),
        ("Title", "FIELD=COLUMN"),
    ):
        with pytest.raises(UsageError, match=message):
            preview(path, columns=wrong)


def test_repositories_are_read_by_config_and_split(preview, model, tmp_path, monkeypatch):
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    (place := tmp_path / "repository").mkdir()
    files = [{"split": name, "path": f"{name}.jsonl"} for name in ("train", "test")]
    (place / "README.md").write_text(
        f"---\nconfigs: {json.dumps([{'config_name': 'main', 'data_files': files}])}\n---\n"
    )
    write(place / "train.jsonl", [PAIR] * 50)
    write(place / "test.jsonl", [{**PAIR, "answer": "z"}] * 20)
    assert preview(place, data_config="main", eval_split="test")[2].startswith("50 training and 20 held-out")
    with pytest.raises(UsageError, match=r"other.*main"):
        preview(place, data_config="other")
    text = HFTask({"model": model, "data": str(place), "column": "answer", "eval_split": "test"})
    assert text.tokenizer.decode(text.heldout_batches()[0].inputs[0]).count("z") == 20
    datasets.DatasetDict(train=datasets.Dataset.from_list([PAIR] * 3)).save_to_disk(tmp_path / "saved")
    assert preview(tmp_path / "saved")[1] == TRAINED


def test_an_unknown_token_dtype_is_named(tmp_path):
    with pytest.raises(UsageError, match="dtype = 'uint17' is unknown"):
        token_file(tmp_path / "a.bin", 4, "uint17")
