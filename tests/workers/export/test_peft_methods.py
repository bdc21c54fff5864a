"""Every PEFT method either exports to the trained model's logits or is refused before training."""

from contextlib import nullcontext

import peft
import pytest
import torch
import transformers

from anabranch.errors import CheckpointError, LayoutMismatch, UsageError
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.export.adapter_checks import METHODS, check_exportable
from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint
from anabranch.workers.model.adapter_guards import guard_adapters
from anabranch.workers.model.description import described
from anabranch.workers.model.tensors import trainable
from anabranch.workers.session import Session
from tests.support.checkpoints import save_model
from tests.support.harness import make_spec
from tests.support.training.tiny_llama import save_llama

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning:peft")

SPEC = make_spec("tuned", rounds={"fragments": 1})
IDS = torch.arange(248, 260)[None]
PROMPT = {"num_virtual_tokens": 3}
SETTINGS = {
    "PROMPT_TUNING": PROMPT,
    "PREFIX_TUNING": PROMPT,
    "P_TUNING": {**PROMPT, "encoder_hidden_size": 8},
    "ADAPTION_PROMPT": {"adapter_len": 2, "adapter_layers": 1},
    "C3A": {"block_size": 8},
    "TRAINABLE_TOKENS": {"token_indices": [250]},
    "VBLORA": {"vector_length": 8},
    "ADALORA": {"total_step": 9},
    "CARTRIDGE": {**PROMPT, "num_frozen_tokens": 0},
    "MULTITASK_PROMPT_TUNING": PROMPT,
}
BY_TASK = ("POLY", "MULTITASK_PROMPT_TUNING")
UNMERGEABLE = ("PROMPT_TUNING", "PREFIX_TUNING", "P_TUNING", "ADAPTION_PROMPT", "CARTRIDGE", "LILY", *BY_TASK)
VARIANTS = [{"bias": "all"}, {"lora_bias": True}, {"trainable_token_indices": [250]}]
load = transformers.AutoModelForCausalLM.from_pretrained


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_llama(tmp_path_factory.mktemp("base"), attention_bias=True, tie_word_embeddings=True)


def adapted(model, method, name="default", **more):
    config = {"peft_type": method, "task_type": "CAUSAL_LM", **SETTINGS.get(method, {}), **more}
    return peft.get_peft_model(model, peft.get_peft_config(config), name).eval()


async def trained(model, tmp_path):
    """Change the trainable weights, and return a function that exports them in a format."""
    check_exportable(model, is_required=True)
    tensors = {name: p.detach().add_(0.1 * torch.randn_like(p)).numpy() for name, p in trainable(model)}
    where = await save_model(tmp_path / "c", SPEC, tensors, description=described(model))

    def export(form):
        export_checkpoint(where, tmp_path / form, ExportOptions(form))
        return tmp_path / form

    return export


def assert_same(one, other, ids=IDS, **more):
    torch.testing.assert_close(one(ids, **more).logits, other(ids, **more).logits, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "more"), [*((m, {}) for m in METHODS), *(("LORA", v) for v in VARIANTS)])
async def test_an_accepted_method_exports_to_the_same_logits(base, tmp_path, monkeypatch, method, more):
    monkeypatch.setattr("peft.tuners.boft.layer.get_fbd_cuda", lambda: None)  # It would compile a CUDA extension.
    export = await trained(model := adapted(load(base), method, **more), tmp_path)
    inputs = {"task_ids": torch.tensor([0])} if method in BY_TASK else {}
    assert_same(peft.PeftModel.from_pretrained(load(base), export("hf")), model, **inputs)
    if method in UNMERGEABLE:
        with pytest.raises(UsageError, match=r"cannot merge .* use --format hf"):
            export("merged")
    else:
        assert_same(load(export("merged")), model)


def record_of(nobody, model):
    """Return the record of a run that this model has begun."""
    first = Session(nobody, model)
    _, layout = first._prepare(RunRecord(SPEC, None))
    return RunRecord(SPEC, layout, description=first._local.description)


def with_frozen_half(model):
    for name, parameter in model.named_parameters():
        if "lora_A" in name:
            parameter.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("adapt", "reason"),
    [
        (lambda model: adapted(model, "ADALORA"), "peft_type = 'ADALORA'"),
        (lambda model: with_frozen_half(adapted(model, "LORA")), "is a frozen part"),
        (lambda model: adapted(model, "LORA", init_lora_weights="pissa"), "has changed the base model"),
    ],
)
def test_other_adapters_train_with_a_warning(base, nobody, caplog, adapt, reason):
    Session(nobody, adapt(load(base)))._prepare(record_of(nobody, adapt(load(base))))
    assert reason in caplog.text
    assert "only with --format safetensors" in caplog.text
    with pytest.raises(UsageError, match=reason):  # A task has no script that would save the model.
        Session(nobody, adapt(load(base)), task="project:Task")._prepare(RunRecord(SPEC, None))


def test_a_base_that_pissa_has_changed_a_little_differently_is_refused(base, nobody):
    first, other = (adapted(load(base), "LORA", init_lora_weights="pissa") for _ in range(2))
    dict(other.named_parameters())[next(name for name, _ in other.named_parameters() if "base_layer" in name)].mul_(
        1.05
    )
    with pytest.raises(LayoutMismatch, match=r"base_layer\.weight' has other values"):
        Session(nobody, other)._prepare(record_of(nobody, first))


def test_a_quantized_base_that_pissa_has_changed_is_refused(base, nobody):
    model = adapted(load(base), "LORA", init_lora_weights="pissa")
    next(model.parameters()).quant_state = None  # as bitsandbytes marks its weights
    with pytest.raises(UsageError, match="changed this model's quantized weights"):
        Session(nobody, model).start()


@pytest.mark.parametrize("is_small", [True, False])
def test_the_frozen_half_of_an_adapter_is_shared_or_compared(base, nobody, monkeypatch, is_small):
    if not is_small:
        monkeypatch.setattr("anabranch.workers.model.selection.MAX_SHARED", 0)
    first, other = (with_frozen_half(adapted(load(base), "LORA")) for _ in range(2))
    name, half = next((name, one) for name, one in other.named_parameters() if "lora_A" in name)
    half.neg_()
    record = record_of(nobody, first)
    assert (name in {tensor.name for tensor in record.layout.tensors}) is is_small
    with nullcontext() if is_small else pytest.raises(LayoutMismatch, match=r"lora_A.* has other values"):
        Session(nobody, other)._prepare(record)


def test_adalora_may_not_reallocate_its_ranks(base):
    model = adapted(load(base), "ADALORA")
    guard_adapters(torch.nn.Sequential(model))
    with pytest.raises(UsageError, match="would prune other ranks on each worker"):
        model.base_model.update_and_allocate(1)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["LORA", "IA3"])
async def test_a_classifier_keeps_its_head(base, tmp_path, method):
    classifier = transformers.AutoModelForSequenceClassification.from_pretrained
    model = adapted(classifier(base, num_labels=5), method, "named", task_type="SEQ_CLS")
    export = await trained(model, tmp_path)
    assert_same(classifier(export("merged")), model)
    assert_same(peft.PeftModel.from_pretrained(classifier(base, num_labels=5), export("hf")), model)


async def test_weights_that_peft_would_not_save_need_a_merged_export(base, tmp_path):
    model = adapted(load(base), "LORA")
    model.get_decoder().norm.requires_grad_(True)
    export = await trained(model, tmp_path)
    assert_same(load(export("merged")), model)
    with pytest.raises(CheckpointError, match="PEFT would not save it: use --format merged"):
        export("hf")
    with pytest.raises(UsageError, match="gguf is for one plain LoRA adapter"):
        export("gguf")


async def test_an_injected_adapter_is_exported(base, tmp_path):
    model = peft.inject_adapter_in_model(peft.LoraConfig(base_model_name_or_path=str(base)), load(base))
    export = await trained(model, tmp_path)
    assert_same(peft.PeftModel.from_pretrained(load(base), export("hf")), model)


async def test_several_adapters_get_a_folder_each(base, tmp_path):
    (model := adapted(load(base), "LORA")).add_adapter("second", peft.LoraConfig())
    model.base_model.set_adapter(["default", "second"])
    export = await trained(model, tmp_path)
    model.set_adapter("second")
    assert_same(peft.PeftModel.from_pretrained(load(base), export("hf") / "second"), model)
    with pytest.raises(CheckpointError, match="do not merge into one model"):
        export("merged")


@pytest.mark.parametrize("tokens", [[260, 261], [260]])
async def test_added_tokens_are_exported_if_all_are_trained(base, tmp_path, caplog, tokens):
    (resized := load(base)).resize_token_embeddings(262, mean_resizing=False)
    export = await trained(model := adapted(resized, "LORA", trainable_token_indices=tokens), tmp_path)
    assert ("2 added tokens have frozen rows" in caplog.text) == (len(tokens) == 1)
    if len(tokens) == 2:
        assert_same(load(export("merged")), model, IDS + 2)
    else:
        with pytest.raises(UsageError, match="lacks its new rows"):
            export("merged")
