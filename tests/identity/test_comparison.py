"""Which differences make a script another experiment."""

import json
import random
import time

import datasets
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

from anabranch.engines.verification import brief_outline, judge
from anabranch.errors import DatasetMismatch, UsageError
from anabranch.identity import dataset, inputs
from anabranch.identity.comparison import differences
from anabranch.identity.configuration import configuration_of
from anabranch.inspection import names
from anabranch.queue.protocol.messages import JobRecipe
from tests.identity.outlines import ROWS, changed, fine_tuned, kinds, network, outline

#: Such a script joins a running job without a word, but a job that ended before its launch is trained again.
UNPROVEN = ["unchecked"]


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr(dataset, "READ_BUDGET_S", 600)


def test_another_split_is_another_dataset():
    one, other = (outline(rows=Subset(ROWS, [n for n in range(200) if n != left])) for left in (40, 41))
    assert kinds(one, other) == ["experiment"]


def test_the_rates_and_decays_of_parameter_groups_count():
    def grouped(**second):
        model = network()
        groups = [{"params": model[0].parameters(), "lr": 0.001}, {"params": model[2].parameters(), **second}]
        return outline(model, optimizer=torch.optim.SGD(groups, 0.1))

    assert [one.text for one in differences(grouped(lr=0.2, weight_decay=0.5), grouped(), "job 1")] == [
        "weight decay is 0.5 here and 0 in job 1",
        "learning rate per group is 0.001, 0.2 here and 0.001, 0.1 in job 1",
    ]


def test_the_options_of_a_loss_count_and_those_of_a_machine_do_not():
    options = {"beta": 0.1, "loss_type": ["sigmoid"], "dataset_num_proc": 8, "sync_steps": 5, "where": "/mnt/a"}
    assert configuration_of(options) == {"beta": "0.1", "sync_steps": "5", "loss_type": "sigmoid"}
    assert kinds(outline(options={"beta": "0.5"}), outline(options={"beta": "0.1"})) == ["experiment"]


@pytest.mark.slow
def test_no_unseeded_initialization_is_taken_for_another_model():
    rows = ROWS[:8]  # Each outline reads all of its rows, which say nothing about the model.
    first = outline(rows=rows)
    assert [seed for seed in range(1, 300) if kinds(outline(network(seed), rows), first)] == []


@pytest.mark.parametrize("precision", [torch.bfloat16, torch.float16])
def test_weights_that_are_loaded_in_half_precision_are_the_same(precision):
    assert kinds(outline(network().to(precision))) == []


@pytest.mark.parametrize("steps", [100, 50], ids=["max_steps", "epochs"])
def test_another_number_of_gpus_is_no_other_experiment(steps):
    assert kinds(outline(batch=16, steps=steps, devices=2)) == UNPROVEN


@pytest.mark.parametrize("file", ["peft-0.23.dist-info/RECORD", "own-1.0.dist-info/RECORD"])
def test_a_finished_job_is_trained_again_after_an_installation(tmp_path, monkeypatch, file):
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("own-1.0.dist-info/direct_url.json", "own-1.0.dist-info/RECORD"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("first")
    first = outline()
    assert kinds(outline(), first) == []
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("second")
    assert kinds(outline(), first) == UNPROVEN


def test_a_checkpoint_has_other_weights_and_still_belongs_to_its_job():
    assert kinds(outline(fine_tuned(), start=40)) == []


def reader(value):
    return lambda: value


def holding(value, **more):
    return outline(holds={"a callback": reader(value)}, **more)


def test_an_argument_may_differ_only_if_the_training_cannot_read_what_it_became():
    first = holding(2.0, words="--x 1")
    assert kinds(holding(2.0, words="--x 3"), first) == []
    assert kinds(holding(6.0, words="--x 3"), first) == ["experiment"]
    assert kinds(holding(2.0, words="--x 3", model=network(1)), first) == ["experiment"], (
        "it may be the weights' seed"
    )
    assert kinds(holding(6.0, words="--x 3", ignored=["x"]), first) == []


def test_a_value_counts_even_if_nothing_shows_where_it_came_from():
    assert kinds(holding(0.3), holding(0.4)) == kinds(holding("l1"), holding("l2")) == ["experiment"]
    assert kinds(holding([3, 3]), holding([3, 3, 3])) == ["experiment"]
    assert kinds(holding("run-20260101-0931"), holding("run-20260101-0932")) == []


def test_layers_without_weights_count():
    layers = torch.nn.Dropout(0.1), torch.nn.Dropout(0.2), torch.nn.ReLU(), torch.nn.GELU()
    a, b, c, d = (outline(network().append(layer)) for layer in layers)
    assert kinds(a, b) == kinds(c, d) == ["experiment"]


def test_a_checkpoint_that_an_argument_names_counts_by_its_content(tmp_path):
    def loaded(name, content, seed):
        (tmp_path / name).write_text(content)
        return outline(network(seed), words=f"--init {tmp_path / name}")

    first = loaded("a.pt", "one", 0)
    assert (kinds(loaded("copy.pt", "one", 1), first), kinds(loaded("a.pt", "two", 1), first)) == ([], ["experiment"])


def test_a_variable_that_names_the_machine_may_differ_and_no_other():
    def named(variable):
        return kinds(
            *(outline(holds={"a": reader(name), "b": reader(name)}, environment={variable: name}) for name in "ab")
        )

    assert (named("SLURMD_NODENAME"), named("LOSS")) == ([], ["experiment"])


def test_a_positional_word_needs_the_same_loss():
    def probed(word, loss):
        return holding(word, words=word, local={"output": word}, loss=loss and (lambda batch: loss))

    assert kinds(probed("a", 1.0), probed("b", 1.0)) == ["doubt"]
    assert kinds(probed("a", 1.0), probed("b", 1.01)) == ["experiment"] * 2
    assert kinds(probed("a", None), probed("b", None)) == ["experiment"]


def test_an_argument_that_names_the_output_or_a_path_may_also_choose_something():
    def named(word, value, node):
        return holding(
            value, words=f"--x {word}", local={"output": word}, environment={"NODE": node}, model=network(len(node))
        )

    first = named("a", "a", "left")
    assert kinds(named("b", "a", "right"), first) == kinds(named("/mnt/b", "a", "right"), first) == []
    assert kinds(named("b", "b", "right"), first) == kinds(named("/mnt/b", 1, "right"), first) == ["experiment"]


def test_the_workers_of_a_stream_are_told_to_use_one_micro_batch():
    ours, theirs = (changed(outline(batch=size, accumulation=8 // size), examples=None) for size in (4, 8))
    assert differences(ours, theirs, "job 1")[0].text.endswith("micro-batch on all devices is 4 here and 8 in job 1")


def test_a_rate_may_follow_the_number_of_gpus_and_nothing_else():
    assert [kinds(outline(batch=16, devices=2, rate=rate))[0] for rate in (0.02, 0.03)] == ["doubt", "experiment"]


@pytest.mark.slow
@pytest.mark.parametrize("uptime_s", [20, 600, 7 * 86_400])
def test_only_what_the_code_reads_from_a_clock_counts_as_a_time(monkeypatch, uptime_s):
    # The package `tests` is parsed only while it is small, which depends on the files that pytest has collected.
    monkeypatch.setattr(names, "parsed_files", lambda: [__file__])
    monkeypatch.setattr(names, "_project_clocks", names._project_clocks.__wrapped__)

    def on_a_machine(later_s, positives):
        monkeypatch.setattr(time, "monotonic", lambda: uptime_s + later_s + 1e-7)
        began, weight = time.monotonic(), 100 / positives
        return outline(holds={"a callback": lambda: (began, weight)})

    assert kinds(on_a_machine(0, 7), on_a_machine(5, 7)) == []
    assert kinds(on_a_machine(0, 7), on_a_machine(0, 6)) == ["experiment"]


def test_a_head_that_is_drawn_again_is_noticed_however_deep_the_model_is():
    def deep(seed):
        model = network().extend(torch.nn.Linear(2, 2) for _ in range(100))
        torch.manual_seed(seed)
        model[-2].reset_parameters()
        return outline(model, loss=lambda _: model[-2].weight.sum())

    assert kinds(deep(1), deep(2)) == []


def test_arguments_do_not_depend_on_their_spelling():
    words = ["fit", "--a=1", "--b", "-2", "3", "--flag", "--device", "0", "ipo", "model.depth=4"]
    expected = {
        "1": "fit",
        "--a": "1",
        "--b": "-2 3",
        "--flag": "True",
        "--device": "0",
        "2": "ipo",
        "model.depth": "4",
    }
    assert inputs.arguments(words) == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_settings_file_is_read_however_it_was_saved(encoding):
    content = json.dumps({"loss": {"name": "é"}}, indent=1, ensure_ascii=False).replace("\n", "\r\n")
    assert inputs._settings(".JSON", content.encode(encoding)) == {"loss.name": "é"}


DATASETS = {
    "list": lambda x, y: list(zip(x, y, strict=True)),
    "tensors": TensorDataset,
    "arrow": lambda x, y: datasets.Dataset.from_dict({"x": x.tolist(), "y": y.tolist()}),
    "text": lambda _, y: [f"<s>label {one}</s>" for one in y.tolist()],
}


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32], ids=str)
@pytest.mark.parametrize("kind", DATASETS)
@pytest.mark.slow
def test_one_corrected_label_is_noticed_beside_much_larger_inputs(kind, dtype):
    x, y = torch.arange(9000.0).view(-1, 3) * 1000, (torch.arange(3000) % 2).to(dtype)
    first = outline(rows=DATASETS[kind](x, y))
    assert kinds(outline(rows=DATASETS[kind](x * (1 + 1e-7), y)), first) == []
    y[1234] = 1
    assert kinds(outline(rows=DATASETS[kind](x, y)), first) == ["experiment"]


def test_tensors_that_a_loop_indexes_with_its_batches_are_its_data():
    labels = torch.ones(9000, dtype=torch.int64)
    first = holding(labels, rows=range(9000))
    labels[1234] = 0
    assert kinds(holding(labels, rows=range(9000)), first) == ["experiment"]


@pytest.mark.slow
def test_a_tables_layout_and_folder_are_no_difference():
    def table(folder, numbers):
        return datasets.Dataset.from_list([{"file": f"/{folder}/{n}.png", "ids": [n] * (n % 3)} for n in numbers])

    parts = datasets.concatenate_datasets([table("b", range(700, 2000)), table("b", range(700))])
    reordered = parts.select([*range(1300, 2000), *range(1300)])
    assert kinds(outline(rows=reordered), outline(rows=table("a", range(2000)))) == []


def test_a_machine_that_reads_only_a_sample_in_time_is_compared_on_that(monkeypatch):
    first = outline()
    monkeypatch.setattr(dataset, "READ_BUDGET_S", 0)
    assert (kinds(outline(), first), kinds(outline(rows=ROWS[::-1]), first)[0]) == (["unchecked"], "experiment")


@pytest.mark.parametrize(("generator", "found"), [(random.Random, []), (random.SystemRandom, ["unchecked"])])
def test_an_unseeded_augmentation_is_no_difference(generator, found):
    class Augmented:
        def __init__(self):
            self.draws = generator()

        def __len__(self):
            return 100

        def __getitem__(self, place):
            return place + self.draws.random()

    assert kinds(outline(rows=Augmented()), outline(rows=Augmented())) == found


def test_a_worker_that_has_joined_applies_the_same_comparison(caplog):
    def found(rate="0.1", **other):
        recipe, first = JobRecipe(steps=10, batch=8, epoch_steps=5), {"order of 64": "a", "values": [[1.0, 1.0]]}
        ours, theirs = (
            brief_outline(recipe, {"learning rate": r}, d) for r, d in ((rate, first | other), ("0.1", first))
        )
        return differences(ours, theirs, "the job")

    assert found(values=[[1.001, 1.001]]) == []
    for other, why in (({"values": [[-1.0, 1.0]]}, "other values"), ({"order of 64": "b"}, "another order")):
        with pytest.raises(DatasetMismatch, match=why):
            judge(found(**other), strict=False, forced=True, finished=False)
    for strict, finished in ((True, False), (False, True)):
        with pytest.raises(UsageError, match=r"learning rate is 0\.2 here and 0\.1 in the job"):
            judge(found("0.2"), strict=strict, forced=False, finished=finished)
    judge(found("0.2"), strict=True, forced=True, finished=False)
    assert "learning rate is 0.2" in caplog.text
