"""`launch --estimate` with real scripts."""

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from anabranch._util.loops import run_async
from anabranch.commands.estimate import forecast
from anabranch.commands.estimate.measuring import BriefMeasurement
from anabranch.errors import UsageError
from anabranch.launch.local import write_limits
from tests.support.wait import PATIENCE_S, wait_until_sync

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

START = """
import os, time, torch
from torch.utils.data import DataLoader

class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.004 * len(x))
        return {"loss": super().forward(x).square().mean()}

model = Model(4, 4)
data = [{"x": x} for x in torch.randn(320, 4)]
loader = DataLoader(data, 16, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters())

def step(loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""
LOOP = """
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 160)
for epoch in range(8):
    for batch in loader:
        step(model(**batch)["loss"])
        schedule.step()
    torch.save(model.state_dict(), os.path.abspath("best.pt"))
    assert "weight" in torch.load("best.pt")
"""
RECURRENT = """
cell = torch.nn.RNNCell(4, 4)
optimizer = torch.optim.AdamW(cell.parameters())
state = torch.zeros(16, 4)
for batch in loader:
    time.sleep(0.2)
    state = cell(batch["x"], state.detach())
    step(state.sum())
"""
TRAINERS = {
    "share": """
import anabranch
job = anabranch.share(model, optimizer, loader, epochs=6, divisible=True)
for epoch in job.epochs():
    for batch in job.batches():
        step(model(**batch)["loss"])
""",
    "Trainer": """
from transformers import Trainer, TrainingArguments
settings = TrainingArguments("out", max_steps=120, per_device_train_batch_size=16, save_steps=10, save_total_limit=1)
Trainer(model, settings, train_dataset=data).train()
""",
    "Lightning": """
import pytorch_lightning as lightning

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return optimizer

module = Module()
module.model = model
lightning.Trainer(max_epochs=6).fit(module, loader)
""",
}
EVALUATING = {
    "Trainer": """
from transformers import Trainer, TrainingArguments

class Evaluating(Trainer):
    def prediction_step(self, *arguments, **options):
        evaluate()
        return super().prediction_step(*arguments, **options)

settings = TrainingArguments("out", max_steps=200, eval_strategy="steps", eval_steps=40, save_strategy="no")
Evaluating(model, settings, train_dataset=data, eval_dataset=data[:160]).train()
""",
    "Lightning": """
import pytorch_lightning as lightning

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def validation_step(self, batch):
        evaluate()
        self.log("loss", self.model(**batch)["loss"])

    def configure_optimizers(self):
        return optimizer

module = Module()
module.model = model
trainer = lightning.Trainer(max_epochs=10, check_val_every_n_epoch=2, num_sanity_val_steps=0)
trainer.fit(module, loader, DataLoader(data, 16))
""",
}
LONG_EVALUATION = """
model.seen = []

def evaluate():
    time.sleep(0.15)
    {}
"""


@pytest.fixture(autouse=True)
def unchanged_project(tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    Path("best.pt").write_text("a week's work")
    yield
    assert {path.name for path in project.iterdir()} <= {"best.pt", "train.py"}
    assert (project / "best.pt").read_text() == "a week's work"


def measure(code, shell="{}"):
    Path("train.py").write_text(code)
    return run_async(BriefMeasurement(["--", "sh", "-c", shell.format(f"{sys.executable} train.py")], print).run())


def test_a_loop_is_timed_with_its_repetitions_and_saves_and_nothing_runs_after_it(capfd):
    profile = measure(START + LOOP, "{}; echo published")
    assert 0 < profile.worker.repeat_s < profile.worker.batch_s
    assert profile.job.pause_batches == 20
    assert profile.known_steps == pytest.approx(160, abs=2)
    assert profile.saved_bytes > 0
    assert forecast.is_divisible(profile)
    assert "published" not in capfd.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize("kind", TRAINERS)
def test_a_trainer_is_timed_with_small_steps_too(kind, capfd):
    profile = measure(f"{START}{TRAINERS[kind]}print('published')")
    assert profile.known_steps == 120
    assert profile.notes.overhead is not None
    assert forecast.is_divisible(profile)
    assert "published" not in capfd.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "effect", "is_divided"),
    [("Trainer", "", True), ("Lightning", "", True), ("Trainer", "model.seen.append(1)", False)],
)
def test_a_trainers_evaluation_counts_as_divided_only_if_a_launch_would_divide_it(kind, effect, is_divided):
    profile = measure(START + LONG_EVALUATION.format(effect) + EVALUATING[kind])
    assert profile.worker.evaluation_s >= 3
    assert (profile.job.divided_evaluation > 0) == is_divided


@pytest.mark.release
def test_the_examination_finds_a_recurrent_state_in_a_script_that_ends_early():
    profile = measure(START + RECURRENT)
    assert profile.notes.has_ended
    assert "recurrent state" in profile.notes.obstacle
    assert not forecast.is_divisible(profile)


@pytest.mark.release
@pytest.mark.parametrize(
    ("then", "limit_s", "words"),
    [("time.sleep(500)", 1, "no second step"), ("time.sleep(3) or 1 / 0", 90, "error is above")],
)
def test_a_script_that_stalls_or_fails_in_its_training_gets_no_estimate(monkeypatch, then, limit_s, words):
    monkeypatch.setattr("anabranch.commands.estimate.observer.MEASURING_S", limit_s)
    with pytest.raises(UsageError, match=words):
        measure(f"{START}for batch in loader:\n    step(model(**batch)['loss'])\n    {then}")


def test_a_script_that_never_trains_is_told_so(capfd):
    with pytest.raises(UsageError, match="before any step"):
        measure("")
    assert "ended without training" in capfd.readouterr().err


@pytest.mark.skipif(not write_limits.is_available(), reason="the kernel lacks Landlock")
def test_other_programs_cannot_change_the_project():
    real = f"{Path.cwd().parent}/'project'"  # Without the quotes, this path would be replaced by that of the copy.
    with pytest.raises(UsageError, match="--on local"):
        measure("", f"rm best.pt; cd {real}; echo > best.pt; mv best.pt old.pt; rm best.pt; mkdir out")


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_no_process_outlives_an_interrupted_estimate(number, status, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    script = [sys.executable, "-c", "import time; print('loading'); time.sleep(500)"]
    command = [sys.executable, "-m", "anabranch", "launch", "--estimate", "--", *script]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"loading\n"
        family = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(number)
        assert process.wait(PATIENCE_S) == status
    wait_until_sync(lambda: not any(map(is_alive, family)), "its processes have ended")


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
