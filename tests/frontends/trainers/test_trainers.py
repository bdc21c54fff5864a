"""Other people's trainers take part as docs/guides/independent.md shows, with a real model: its own code is run."""

from __future__ import annotations

import asyncio

import peft
import pytest
import torch
import transformers

import anabranch
from anabranch.workers.export.model_folder import export_checkpoint
from tests.support import tools
from tests.support.harness import bench, make_spec
from tests.support.training.snippets import snippet
from tests.support.wait import wait_until

MODEL = tools.PRETRAINED_MODEL
STEPS = 3
LORA = {"r": 4, "target_modules": ["q_proj", "v_proj"], "task_type": "CAUSAL_LM"}
QUESTIONS = ["Where does the river go?", "What is an anabranch?"]
ANSWER = "It leaves the river and comes back to it further down."

pytestmark = pytest.mark.filterwarnings("ignore")  # of other projects


def chats():
    import datasets

    turns = [[{"role": "user", "content": q}, {"role": "assistant", "content": ANSWER}] for q in QUESTIONS]
    return datasets.Dataset.from_dict({"messages": turns * 16})


def batches():
    """Rows of one length."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    ids = tokenizer(f"{QUESTIONS[0]} {ANSWER}", return_tensors="pt")["input_ids"]
    row = {"input_ids": ids, "labels": ids, "attention_mask": torch.ones_like(ids)}
    return torch.utils.data.DataLoader([row] * STEPS * 2, batch_size=None)


def base():
    return transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32")


def adapted():
    torch.manual_seed(0)
    return peft.get_peft_model(base(), peft.LoraConfig(**LORA))


def of_transformers(where):
    from anabranch.frontends.huggingface.callback import AnabranchCallback

    args = transformers.TrainingArguments(
        output_dir=str(where),
        max_steps=STEPS,
        per_device_train_batch_size=1,
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
    )
    tokens = [{name: value[0] for name, value in row.items()} for row in batches()]
    return "args=args, train_dataset=tokens", {
        "AnabranchCallback": AnabranchCallback,
        "Trainer": transformers.Trainer,
        "args": args,
        "model": adapted(),
        "tokens": tokens,
    }


def of_trl(where):
    import trl

    from anabranch.frontends.huggingface.callback import AnabranchCallback

    args = trl.SFTConfig(
        output_dir=str(where),
        max_steps=STEPS,
        per_device_train_batch_size=1,
        max_length=64,
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
        bf16=False,
        gradient_checkpointing=False,
    )
    return "SFTTrainer", {
        "AnabranchCallback": AnabranchCallback,
        "SFTTrainer": trl.SFTTrainer,
        "args": args,
        "base": MODEL,
        "chats": chats(),
        "lora": peft.LoraConfig(**LORA),
    }


def of_lightning(where):
    import pytorch_lightning as lightning

    from anabranch.frontends.lightning.callback import AnabranchCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = adapted()

        def training_step(self, batch, batch_idx):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW((p for p in self.parameters() if p.requires_grad), lr=1e-3)

    def trainer(**options):
        return lightning.Trainer(
            accelerator="cpu",
            default_root_dir=where,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            accumulate_grad_batches=2,
            **options,
        )

    return ".fit(module, loader)", {
        "AnabranchCallback": AnabranchCallback,
        "Trainer": trainer,
        "module": Module(),
        "loader": batches(),
        "steps": STEPS,
    }


def of_accelerate(where):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = adapted()
    optimizer = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=1e-3)
    model, optimizer = accelerator.prepare(model, optimizer)
    return "accelerator", {
        "anabranch": anabranch,
        "accelerator": accelerator,
        "model": model,
        "optimizer": optimizer,
        "loader": batches(),
    }


@pytest.mark.release
@pytest.mark.parametrize("trainer", [of_transformers, of_trl, of_lightning, of_accelerate])
async def test_it_takes_part_as_the_page_says(run_url, run_name, tmp_path, trainer, monkeypatch):
    tools.require(tools.pretrained_model_path(), MODEL)
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # Lightning sets it, for good
    (tmp_path / "run").mkdir()
    words, names = await asyncio.to_thread(trainer, tmp_path / "trainer")
    spec = make_spec(run_name, task={"name": "own.module:Task", "options": {}})
    async with bench(run_url, spec, directory=tmp_path / "run", drain_s=10) as run:
        await asyncio.to_thread(exec, snippet(words), {"url": str(run.url), **names})
        await wait_until(lambda: run.state.departed, "it has left")
        (ledger,) = run.state.departed
        assert ledger.processed == ledger.applied > 0
        assert min(run.versions()) >= 1
    export_checkpoint(tmp_path / "run", tmp_path / "out")
    loaded = peft.PeftModel.from_pretrained(base(), tmp_path / "out")
    trained = [value for name, value in loaded.state_dict().items() if "lora_B" in name]
    assert trained
    assert all(value.any() for value in trained), "what was trained is what PEFT loads"
