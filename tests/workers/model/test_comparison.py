"""A member is refused if merging its model is certainly wrong, and joins if it only stores the model differently."""

import json

import peft
import pytest
import torch
import transformers as hf

from anabranch.errors import LayoutMismatch, UsageError
from anabranch.queue.protocol.messages import DESCRIPTION_LIMIT, pack
from anabranch.workers.model.comparison import ALLOW_VARIABLE, allows_differences, compare
from anabranch.workers.model.description import full_description
from anabranch.workers.model.selection import select
from tests.support.training.tokenizer import tokenizer

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    folder = tmp_path_factory.mktemp("bases")
    for name in ("other", "base"):
        (model := hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=300, **sizes))).save_pretrained(folder / name)
    for parameter in model.parameters():
        parameter.data *= 1 + 0.05 * torch.randn_like(parameter)
    model.save_pretrained(folder / "tuned")
    return folder


def member(bases, name="base", *, labels="abc", tokens="", template="t", lora=None, **loading):
    named = {"id2label": dict(enumerate(labels))} if labels else {"num_labels": 3}
    model = hf.AutoModelForSequenceClassification.from_pretrained(bases / name, **named, **loading)
    selection = select(peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", **lora or {})))
    (words := tokenizer(template)).add_tokens([f"<{token}>" for token in tokens])
    return selection, json.loads(json.dumps(full_description(selection, words)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"name": "other"}, "the frozen tensor 'base_model.model.model.embed_tokens.weight' has other values"),
        ({"name": "tuned"}, "the frozen tensor .*layernorm.weight' has other values"),
        ({"labels": "bca"}, "label 0 is 'b' here, 'a' in the run"),
        ({"tokens": "yx"}, "token 257 is '<y>' here, '<x>' in the run"),
        ({"lora": {"lora_alpha": 4}}, "lora_alpha = 4 here, 8 in the run"),
        ({"lora": {"use_rslora": True}}, "use_rslora = True here"),
        ({"hidden_act": "relu"}, "hidden_act = 'relu' here, 'silu' in the run"),
        ({"rope_parameters": {"rope_type": "default", "rope_theta": 5.0}}, "rope_theta = 5.0 here, 10000.0 in"),
    ],
)
def test_the_first_difference_is_refused_unless_it_is_allowed(bases, caplog, changes, named):
    run, other = member(bases, tokens="xy")[1], member(bases, **changes)
    with pytest.raises(LayoutMismatch, match=f"{named}.*{ALLOW_VARIABLE}=1"):
        compare(*other, run, allow=False)
    compare(*other, run, allow=True)
    assert "this model differs from the run's" in caplog.text


@pytest.mark.parametrize(
    "changes",
    [
        {"dtype": torch.bfloat16},
        {"dtype": torch.float16},
        {"labels": None},
        {"tokens": "x"},
        {"attention_dropout": 0.5, "use_cache": False, "pad_token_id": 3, "lora": {"lora_dropout": 0.5}},
    ],
)
def test_the_same_model_in_another_form_is_accepted_silently(bases, caplog, changes):
    one, other = member(bases), member(bases, **changes)
    compare(*one, other[1], allow=False)
    compare(*other, one[1], allow=False)
    assert "run's" not in caplog.text


def test_a_base_model_in_four_bits_is_told_from_another(bases, caplog):
    pytest.importorskip("bitsandbytes")
    quantized = member(bases, quantization_config=hf.BitsAndBytesConfig(load_in_4bit=True), device_map="cpu")
    compare(*quantized, member(bases)[1], allow=False)
    compare(*member(bases), quantized[1], allow=False)
    assert "run's" not in caplog.text
    with pytest.raises(LayoutMismatch, match="frozen tensor"):
        compare(*quantized, member(bases, "other")[1], allow=False)


@pytest.mark.parametrize(
    ("changes", "named"),
    [({"labels": "abx"}, "label 2"), ({"template": "u"}, "chat template"), ({"rms_norm_eps": 0.1}, "rms_norm_eps")],
)
def test_a_difference_that_may_be_harmless_is_a_warning(bases, caplog, changes, named):
    compare(*member(bases, **changes), member(bases)[1], allow=False)
    assert named in caplog.text


@pytest.mark.parametrize("run", [{}, {"adapters": ["damaged"]}, {"frozen": {"a": 1}, "architecture": 3}])
def test_an_old_or_damaged_description_refuses_nobody(bases, caplog, run):
    compare(*member(bases), run, allow=False)
    assert ("unreadable" in caplog.text) == bool(run)


def test_the_override_can_come_from_the_environment(monkeypatch):
    assert not allows_differences(False)
    monkeypatch.setenv(ALLOW_VARIABLE, "1")
    assert allows_differences(False)
    monkeypatch.setenv(ALLOW_VARIABLE, "labels")
    with pytest.raises(UsageError, match="'labels': it must be 1 or 0"):
        allows_differences(False)


@pytest.mark.slow
def test_a_model_with_many_frozen_tensors_has_a_small_description():
    model = torch.nn.ParameterList(torch.nn.Parameter(torch.randn(2), requires_grad=not n) for n in range(3000))
    description = full_description(select(model, shares=False))
    assert "2999" in description["frozen"]
    assert len(pack(description)) < DESCRIPTION_LIMIT / 4
