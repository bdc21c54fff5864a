"""The start-up hook tells the saves of real libraries apart, and notices one that a kill has interrupted."""

from __future__ import annotations

from collections import defaultdict

import pytest

from anabranch.hook import marks
from anabranch.launch.ssh.remote import inventory

pytestmark = [pytest.mark.processes, pytest.mark.release]

# The file system's clock must tick on both sides of a step, or else two saves count as one.
MODEL = """
import time, torch, transformers
config = transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1, n_positions=4)
model = transformers.GPT2LMHeadModel(config)
model.register_forward_hook(lambda *_: time.sleep(0.02))
optimizer = torch.optim.SGD(model.parameters())
tokens = torch.ones(4, dtype=torch.long)
def loop(save):
    for step in range(1, 7):
        model(tokens[None])
        optimizer.step()
        if step % 2 == 0:
            save(f"out/checkpoint-{step}")

from anabranch.hook.save_tracker import SaveTracker
def note_and_die(tracker, name, note=SaveTracker._note_written):
    note(tracker, name)
    if "checkpoint-6" in name:
        os._exit(9)
SaveTracker._note_written = note_and_die
"""
TOOLS = {
    "shards": "loop(lambda folder: model.save_pretrained(folder, max_shard_size=1000))",
    "Accelerate": """
from accelerate import Accelerator
accelerator = Accelerator()
model, optimizer = accelerator.prepare(model, optimizer)
loop(accelerator.save_state)
""",
    "Trainer": """
settings = transformers.TrainingArguments("out", max_steps=6, save_steps=2, report_to="none")
transformers.Trainer(model, settings, train_dataset=[{"input_ids": tokens, "labels": tokens}]).train()
""",
    "renamed files": """
def save(folder):
    os.makedirs(folder)
    for name in ("model", "optimizer"):
        torch.save(tokens, "temporary")
        os.replace("temporary", f"{folder}/{name}.pt")
loop(save)
""",
}


@pytest.mark.parametrize("tool", TOOLS)
def test_each_checkpoint_is_one_save(worker, tool):
    worker.start("1")
    marks.add(worker.place, marks.RUNNING)
    worker.join()
    worker.run(MODEL + TOOLS[tool], status=9)
    saves = defaultdict(set)
    for name, file in inventory.take(worker.place, "1", "", [])["files"].items():
        saves[file["save_ns"]].add((name.split("/")[1], file["is_torn"]))
    assert [saves[save_ns] for save_ns in sorted(saves)] == [
        {(f"checkpoint-{step}", step == 6)} for step in (2, 4, 6)
    ]
