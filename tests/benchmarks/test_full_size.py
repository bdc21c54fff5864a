"""The models, the padding and the report of the benchmark with jobs of real size."""

import json
import math
import time
from dataclasses import asdict, replace

import pytest
import torch

from benchmarks.common import machine
from benchmarks.full_size import report, results, sketches
from benchmarks.full_size.__main__ import README, RESULTS, SPEED_PAGE, _compare_models
from benchmarks.full_size.cases import SEEDS, Case, whole_plan
from benchmarks.full_size.script import recipe, reports
from benchmarks.full_size.script.jobs import JOBS
from benchmarks.full_size.script.noise_model import SHAPES
from benchmarks.full_size.script.paced_trl import Pace
from benchmarks.quality.same_model.comparison import Result, distance

RESNET = Case("launch", "resnet", JOBS["resnet"].epochs, mbit=20, speeds=(1.0,) * 4)
HEALTHY = {
    "status": 0,
    "command_s": 450.0,
    "host_on": "m1",
    "host_sent_mb": 50.0,
    "host_received_mb": 40.0,
    "host_cpu_s": 30.0,
    "host_peak_mb": 250,
    "own_cores": 0.5,
    "cores_busy": 0.3,
    "hung": [],
    "push_mode": [],
    "workers": {name: {"status": 0, "starts": 1, "share": 0.5} for name in ("m1", "m2")},
}


def row(case, **measured):
    return json.loads(json.dumps({"case": asdict(case), "commit": "abc1234", **measured}))


def sizes(job):
    return sorted((one.numel() for one in recipe.model_for(JOBS[job]).parameters()), reverse=True)


def first_line(rows):
    return [cell.strip() for cell in report.tables(rows).splitlines()[2].split("|")[1:-1]]


@pytest.mark.parametrize(
    ("job", "parameters", "largest"),
    [
        ("bert", 109.5e6, [23_440_896, *[2_359_296] * 24, 589_824]),
        ("resnet", 25.56e6, [*[2_359_296] * 3, 2_048_000]),
    ],
)
def test_a_scale_model_has_the_real_models_largest_tensors(job, parameters, largest):
    scaled = [size * JOBS[job].scale for size in sizes(job)]
    assert sum(scaled) == pytest.approx(parameters, rel=0.02)
    assert scaled[: len(largest)] == pytest.approx(largest, rel=0.02)


@pytest.mark.parametrize(("job", "shape"), [("bert", (8, 16)), ("resnet", (8, 1, 28, 28)), ("detector", (8,))])
def test_a_batch_reaches_every_tensor_and_takes_the_time_of_its_machine(job, shape, tmp_path, monkeypatch):
    monkeypatch.setenv("MACHINE_NAME", "m1")
    (tmp_path / "m1.speed").write_text("0.5")
    model = recipe.model_for(JOBS[job], 1.0, tmp_path)
    inputs = torch.randint(1, 100, shape) if job == "bert" else torch.rand(shape)
    began = time.monotonic()
    model(inputs).sum().backward()
    assert time.monotonic() - began >= 2 * JOBS[job].seconds_for(8)
    assert all(one.grad is not None for one in model.parameters())
    assert [event["examples"] for event in reports.Reader(tmp_path, "m1").events("batch")] == [8]


@pytest.mark.slow
def test_a_micro_batch_of_trl_takes_its_time_whichever_loss_the_trainer_computes(tmp_path, monkeypatch):
    from peft import LoraConfig, PeftModelForCausalLM, get_peft_model
    from transformers.models.llama.modeling_llama import LlamaConfig, LlamaDecoderLayer, LlamaForCausalLM

    monkeypatch.setenv("MACHINE_NAME", "m1")
    (tmp_path / "m1.speed").write_text("0.5")
    for kind in (PeftModelForCausalLM, LlamaDecoderLayer):
        monkeypatch.setattr(kind, "forward", kind.forward)
    Pace(JOBS["trl-sft"], 0.2, tmp_path).pad(PeftModelForCausalLM, LlamaDecoderLayer)
    config = LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=2)
    model = get_peft_model(LlamaForCausalLM(config), LoraConfig(task_type="CAUSAL_LM"))
    began = time.monotonic()
    model(input_ids=torch.ones(1, 4, dtype=torch.long)).logits.sum().backward()
    assert time.monotonic() - began >= 0.4 * JOBS["trl-sft"].batch_s
    assert [event["examples"] for event in reports.Reader(tmp_path, "m1").events("batch")] == [1]


def test_every_planned_job_takes_ten_minutes_alone():
    for case in whole_plan():
        assert case.epochs * case.definition.epoch_s >= 600, case


def test_the_report_compares_the_latest_launch_with_the_script_alone():
    rows = [
        row(Case("unpadded", "resnet", RESNET.epochs, seed), loss=0.3, seconds=60, accuracy=86 + seed / 2)
        for seed in SEEDS
    ]
    rows.append(row(Case("alone", "resnet", RESNET.epochs), seconds=640))
    rows.append(row(replace(RESNET, method="ddp"), seconds=6400))
    rows.append(row(RESNET, seconds=800, accuracy=86.0, **HEALTHY))
    assert first_line(rows)[3:8] == ["**0.80×**", "0.97×", "0.10×", "**86.0**", "86.5 to 88.5"]
    rows.append(row(RESNET, seconds=320, accuracy=89.0, **HEALTHY))
    assert first_line(rows)[3:8] == ["2.00×", "0.97×", "0.10×", "89.0", "86.5 to 88.5"]


def test_the_faster_of_ddps_compressions_counts():
    rows = [row(Case("alone", "resnet", RESNET.epochs), seconds=640), row(RESNET, seconds=320, **HEALTHY)]
    for compression, seconds in (("bf16", 6400), ("powersgd", 1280)):
        rows.append(row(replace(RESNET, method="ddp", compression=compression), seconds=seconds))
    assert first_line(rows)[5] == "0.50×"


def test_a_launch_of_trl_is_compared_once_all_seeds_are_there(tmp_path):
    def add(case, loss):
        sketch = sketches.encode(torch.full((1, 2), case.seed / 100))
        results.append(tmp_path / "rows", row(case, sketch=sketch, figures={"held-out loss": loss}))
        _compare_models(tmp_path / "rows")

    add(Case("launch", "trl-sft", 1, 3), 0.5)
    for seed in SEEDS:
        assert not any("misses" in one for one in results.read(tmp_path / "rows"))
        add(Case("unpadded", "trl-sft", 1, seed), 1.0)
    assert results.read(tmp_path / "rows")[-1]["misses"] == ["held-out loss"]


@pytest.mark.parametrize("noise", [0.01, 0.1, 1.0])
def test_sketches_keep_the_distance_between_two_models(noise):
    generator = torch.Generator().manual_seed(0)
    logits = 4 * torch.randn(192, 500, generator=generator)
    other = logits + noise * torch.randn(192, 500, generator=generator)
    whole = [Result({}, one.softmax(1).sqrt()) for one in (logits, other)]
    sketched = [Result({}, sketches.decode(sketches.encode(one.predictions))) for one in whole]
    assert distance(*sketched) == pytest.approx(distance(*whole), rel=0.1)


def test_a_launch_is_compared_with_the_time_alone_on_its_own_processor():
    alone = Case("alone", "resnet", RESNET.epochs)
    rows = [row(alone, seconds=640, processor="fast"), row(alone, seconds=800, processor="slow")]
    assert first_line([*rows, row(RESNET, seconds=320, processor="fast", **HEALTHY)])[3] == "2.00×"
    assert not results.is_measured(alone, rows)


def test_the_report_marks_a_calculated_time_alone_and_a_failed_launch():
    assert first_line([row(replace(RESNET, epochs=2), seconds=32.5, **HEALTHY)])[3] == "≈2.00×"
    assert first_line([row(RESNET, error="the launcher has ended")])[3] == "**failed**"


def test_the_manual_shows_the_recorded_jobs():
    assert report.headline(results.read(RESULTS)) in SPEED_PAGE.read_text()
    assert report.examples(results.read(RESULTS)) in README.read_text()


def test_the_manual_shows_what_the_recorded_hosts_have_needed():
    assert report.hosts(results.read(RESULTS)) in SPEED_PAGE.read_text()


def test_the_manual_has_one_row_for_a_fleet_and_marks_busy_cores():
    rows = [
        row(RESNET, seconds=500, **HEALTHY),
        row(replace(RESNET, stretch=2.0), seconds=325, **HEALTHY | {"cores_busy": 0.8}),
        row(replace(RESNET, epochs=2), seconds=50, **HEALTHY),
    ]
    [line] = report.headline(rows).splitlines()[2:]
    assert "stretched 2 times | 20 | 4 | ≈1.90× † |" in line


def test_the_manual_shows_unequal_workers_only_in_a_planned_fleet():
    planned = Case("launch", "trl-sft", 1, mbit=100, speeds=(1.0, 0.6, 0.3))
    rows = [row(case, seconds=1365, **HEALTHY) for case in (planned, replace(planned, speeds=(1.0, 0.1)))]
    [line] = report.headline(rows).splitlines()[2:]
    assert "speeds 1 and 0.6 and 0.3 | 100 | 3 | ≈1.60× |" in line


@pytest.mark.parametrize(
    ("job", "workers", "stretch", "speeds"),
    [("trl-sft", 4, 2.5, "4.00× | 3.00×"), ("trl-sft-cpu", 2, 1.0, "2.00× | 1.50×")],
)
def test_the_readme_compares_the_whole_command_and_the_loss_with_the_seeds(job, workers, stretch, speeds):
    """Alone, the padded job takes 2,184 s, and the fastest seed takes 1,092 s and 18 s more for its start."""
    rows = [
        row(Case("unpadded", "trl-sft", 1, seed), seconds=1092 * seed, command_s=1110 * seed, loss=seed / 10)
        for seed in SEEDS
    ]
    command_s = {"trl-sft": 546 * 2.5 + 188, "trl-sft-cpu": 740}[job]
    launch = Case("launch", job, 1, mbit=100, speeds=(1.0,) * workers, stretch=stretch)
    rows.append(row(launch, seconds=546, loss=0.9, misses=["held-out loss"], **HEALTHY | {"command_s": command_s}))
    assert report.examples(rows).endswith(f"| {speeds} | – | **0.900** | 0.100 to 0.500 |")


def test_the_qlora_job_has_the_adapters_of_rank_8():
    assert sum(map(math.prod, SHAPES["qlora"])) == 20_971_520


def test_only_a_healthy_workers_trouble_is_an_incident():
    workers = {"m1": {"status": 75, "starts": 1}, "m2": {"status": 137, "starts": 1}}
    killed = {"killed": "m2", "was_killed_in_pause": True}
    found = row(replace(RESNET, kill_in_epoch=1), workers=workers, hung=["m2"], whole_downloads={"m1": 3}, **killed)
    assert report.incidents(found) == ["m1 exited with 75", "m1 downloaded 3 whole fragments"]
    assert report.incidents(row(RESNET, events={"set aside": 2})) == ["a worker was quarantined"]
    assert report.incidents(row(RESNET, events={"joined": 3}, **HEALTHY)) == [
        "a worker was dropped, and joined again"
    ]


def test_only_a_launch_is_measured_again_at_another_commit(tmp_path, monkeypatch):
    alone = Case("alone", "resnet", RESNET.epochs)
    for case in (alone, RESNET):
        results.append(tmp_path / "results.jsonl", row(case, seconds=1, processor=machine.processor()))
    rows = results.read(tmp_path / "results.jsonl")
    monkeypatch.setattr(results, "commit", lambda: "abc1234")
    assert results.is_measured(RESNET, rows)
    monkeypatch.setattr(results, "commit", lambda: "def5678")
    assert not results.is_measured(RESNET, rows)
    assert results.is_measured(alone, rows)
