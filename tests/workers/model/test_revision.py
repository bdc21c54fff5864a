"""A run keeps its base model when the hub's main branch moves. An offline cache stands in for the hub."""

import asyncio
import json

import pytest
import torch
import transformers

from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.run import run_worker
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import TaskSpec
from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint
from anabranch.workers.export.sample import load_checkpoint_model
from anabranch.workers.model.description import described
from anabranch.workers.model.revision import with_revision
from anabranch.workers.model.tensors import layout_of, trainable
from anabranch.workers.session import Session
from anabranch.workers.tasks.hf import HFTask
from tests.support.checkpoints import save_model
from tests.support.harness import bench, make_spec
from tests.support.training.tiny_llama import save_llama
from tests.support.wait import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")

OLD, NEW = "a" * 40, "b" * 40
OPTIONS = {"model": "owner/name", "lora": True, "context": 8, "batch": 2}


@pytest.fixture
def main(tmp_path, monkeypatch):
    """The file that names the commit of the main branch."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--owner--name"
    for seed, commit in enumerate((OLD, NEW)):
        save_llama(repository / "snapshots" / commit, seed)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(OLD)
    return repository / "refs/main"


@pytest.mark.slow
async def test_samples_and_exports_use_the_commit_that_was_trained_on(main, tmp_path, nobody, caplog):
    model, spec = HFTask(OPTIONS).build_model(), make_spec("run", task={"name": "hf", "options": OPTIONS})
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    where = await save_model(tmp_path / "c", spec, tensors, description=described(model))
    main.write_text(NEW)
    for form in ("hf", "merged"):
        export_checkpoint(where, tmp_path / form, ExportOptions(form))
    assert json.loads((tmp_path / "hf/adapter_config.json").read_text())["revision"] == OLD
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    for loaded in (merged, load_checkpoint_model(where)[1]):
        assert torch.equal(loaded.lm_head.weight, model.lm_head.weight)
    record = RunRecord(spec, layout_of(spec, model, {}), description=described(model))
    Session(nobody, HFTask(OPTIONS).build_model())._prepare(record)
    assert f"revision is {NEW} here, {OLD} in the run" in caplog.text


@pytest.mark.parametrize(
    ("local", "stored", "loaded"), [({}, OLD, OLD), ({}, "../x", None), ({"model": "owner/copy"}, OLD, "")]
)
def test_only_a_commit_of_the_same_repository_is_pinned(local, stored, loaded):
    task = TaskSpec(name="hf", options={**OPTIONS, "revision": "v1"})
    assert with_revision(task, None, local, {"name": "owner/name", "revision": stored}).get("revision") == loaded


def contributors(run):
    return {row["name"] for row in ledger_rows(view(run.state, run.synchronizer.clock.now)) if row["applied"]}


async def test_late_workers_of_any_precision_train_on_the_same_commit(main, run_url, run_name, tmp_path, caplog):
    caplog.set_level("INFO", "anabranch.worker")
    (tmp_path / "a.txt").write_text("a few words " * 500)
    spec = make_spec(run_name, task={"name": "hf", "options": {**OPTIONS, "data": str(tmp_path / "a.txt")}})
    flags = {"small": {"load_in_4bit": True}, "old": {"dtype": "float16"}, "new": {"dtype": "bfloat16"}}
    async with bench(run_url, spec) as run, asyncio.TaskGroup() as workers:
        try:
            for name, own in flags.items():
                options = MemberOptions(name, task_options=own)
                workers.create_task(asyncio.to_thread(run_worker, run.url, options, Ending()))
                await run.reach(1)
                main.write_text(NEW)
            await wait_until(lambda: contributors(run) == set(flags), "work of all three is merged")
        finally:
            await run.command("stop")
    assert caplog.text.count(f"checksum {OLD[:16]}") == 3
