"""An export behaves like the folder that the training script saves itself, in every model family."""

import json
import shutil

import peft
import pytest
import torch
import transformers as hf
from safetensors.torch import load_file

from anabranch.errors import CheckpointError, UsageError
from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint
from anabranch.workers.model import saved_files
from anabranch.workers.model.description import full_description
from anabranch.workers.model.selection import select
from anabranch.workers.model.tensors import buffers_of, trainable
from tests.support.checkpoints import save_model
from tests.support.harness import make_spec
from tests.support.training.tokenizer import tokenizer

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning:peft")

SPEC = make_spec("tuned", rounds={"fragments": 1})
SMALL = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = {"input_ids": torch.arange(3, 11)[None]}
IMAGE = {"pixel_values": torch.linspace(-1, 1, 192).view(1, 3, 8, 8)}
LABELS = {"id2label": {0: "cat", 1: "dog", 2: "owl"}, "label2id": {"cat": 0, "dog": 1, "owl": 2}}


def publish(folder, model, *beside):
    for part in (model, *beside):
        part.save_pretrained(folder)
    return folder


def llama(base):
    config = hf.LlamaConfig(vocab_size=257, tie_word_embeddings=True, initializer_range=0.5, **SMALL)
    publish(base, hf.LlamaForCausalLM(config), words := tokenizer())
    model = hf.LlamaForCausalLM.from_pretrained(base, rope_parameters={"rope_type": "default", "rope_theta": 3.0})
    words.add_tokens(["<tool>"])
    words.chat_template = "{{ messages[0].content }}<tool>"
    model.resize_token_embeddings(len(words), mean_resizing=False)
    model.generation_config.update(do_sample=True, top_k=7, eos_token_id=words.eos_token_id)
    return model, words, TEXT, {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}


def bert(base, kind=hf.BertForSequenceClassification):
    """It is published without a pooler, so each process draws its own."""
    publish(base, hf.BertForMaskedLM(hf.BertConfig(vocab_size=257, initializer_range=0.5, **SMALL)), tokenizer())
    model = kind.from_pretrained(base, problem_type="multi_label_classification", **LABELS)
    return model, tokenizer(), TEXT, {"task_type": "SEQ_CLS", "target_modules": ["query", "dense"]}


def t5(base):
    config = hf.T5Config(vocab_size=257, d_model=16, d_kv=8, d_ff=16, num_layers=1, num_heads=2)
    model = hf.T5ForConditionalGeneration.from_pretrained(publish(base, hf.T5ForConditionalGeneration(config)))
    model.generation_config.num_beams = 4
    return model, tokenizer(None), {**TEXT, "decoder_input_ids": TEXT["input_ids"]}, {}


def resnet(base):
    """Its head has another size than the published one, and its batch statistics change under LoRA too."""
    config = hf.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic", num_labels=5)
    publish(base, hf.ResNetForImageClassification(config))
    model = hf.ResNetForImageClassification.from_pretrained(base, ignore_mismatched_sizes=True, **LABELS)
    model.train()(torch.randn(2, 3, 32, 32))
    lora = {"target_modules": ["convolution"], "modules_to_save": ["classifier"]}
    return model, hf.WhisperFeatureExtractor(feature_size=8), IMAGE, lora  # It needs no image library.


async def exporter(folder, model, processor=None, optimizers=()):
    """Change the trained weights, write the run's checkpoint, and return a function that exports it."""
    selection, buffers = select(model.eval(), optimizers), buffers_of(model, SPEC.merge)
    description = json.loads(json.dumps(full_description(selection, processor)))
    tensors = {n: p.detach().add_(0.1 * p.requires_grad * torch.randn_like(p)) for n, p in trainable(selection)}
    arrays = {name: t.numpy() for name, t in (tensors | {n: b.value for n, b in buffers.items()}).items()}
    where = await save_model(folder / "c", SPEC, arrays, {n: b.kind for n, b in buffers.items()}, description)

    def export(form="hf", config=None):
        shutil.rmtree(folder / form, ignore_errors=True)
        export_checkpoint(where, folder / form, ExportOptions(form, config))
        return folder / form

    return export


def assert_same(one, other, inputs):
    torch.testing.assert_close(one.eval()(**inputs)[0], other.eval()(**inputs)[0], rtol=1e-3, atol=1e-3)


def settings(folder):
    """Read every settings file, without the keys that say how the weights are stored."""
    found = {}
    for path in (path for path in folder.iterdir() if path.suffix in (".json", ".jinja")):
        found[path.name] = json.loads(path.read_text()) if path.suffix == ".json" else path.read_text()
    for name in {"config.json", "generation_config.json"} & found.keys():
        for key in ("use_cache", "tie_word_embeddings"):
            found[name].pop(key, None)
    return found


@pytest.mark.parametrize("form", ["hf", "merged"])
@pytest.mark.parametrize("family", [llama, bert, t5, resnet])
@pytest.mark.slow
async def test_an_export_has_the_outputs_and_settings_of_the_scripts_own_folder(tmp_path, caplog, family, form):
    model, processor, inputs, lora = family(tmp_path / "base")
    own = settings(publish(tmp_path / "own", model, processor))
    trained = peft.get_peft_model(model, peft.LoraConfig(**lora)) if form == "merged" else model
    export = await exporter(tmp_path, trained, processor)
    for config in (None, tmp_path / "moved"):
        assert_same(type(model).from_pretrained(out := export(form, config)), trained, inputs)
        assert settings(out) == own
        if config is None:
            (tmp_path / "base").rename(tmp_path / "moved")
    assert not [record for record in caplog.records if record.name == "anabranch.export"]


@pytest.mark.slow
@pytest.mark.parametrize("method", [peft.LoraConfig, peft.LoHaConfig])
@pytest.mark.parametrize("family", [bert, resnet])
async def test_an_adapter_folder_has_what_the_base_model_lacks(tmp_path, family, method):
    model, processor, inputs, lora = family(tmp_path / "base")
    kind, trained = type(model), peft.get_peft_model(model, method(**lora))
    out = (await exporter(tmp_path, trained, processor))()
    base = kind.from_pretrained(tmp_path / "base", ignore_mismatched_sizes=True, **LABELS)
    assert_same(peft.PeftModel.from_pretrained(base, out), trained, inputs)
    assert settings(publish(tmp_path / "own", processor)).items() <= settings(out).items()


@pytest.mark.slow
@pytest.mark.parametrize("lora", [{"modules_to_save": ["embed_tokens"]}, {"target_modules": ["embed_tokens"]}])
async def test_adapters_of_tied_embeddings_are_exported(tmp_path, lora):
    llama(tmp_path / "base")
    load = hf.LlamaForCausalLM.from_pretrained
    model = peft.get_peft_model(load(tmp_path / "base"), peft.LoraConfig(ensure_weight_tying=True, **lora))
    export = await exporter(tmp_path, model)
    assert_same(load(export("merged")), model, TEXT)
    assert_same(peft.PeftModel.from_pretrained(load(tmp_path / "base"), export()), model, TEXT)


async def test_a_large_vocabulary_comes_from_its_origin_with_the_changes_of_training(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(saved_files, "MAX_PACKED", 1500)
    model, words, *_ = llama(tmp_path / "base")
    export = await exporter(tmp_path, model, words)
    assert settings(export()) == settings(publish(tmp_path / "own", model, words))
    shutil.rmtree(tmp_path / "base")
    assert "tokenizer.json" not in settings(export())
    assert "no tokenizer is exported: its vocabulary was too large to store" in caplog.text


async def test_without_a_processor_a_merged_export_has_that_of_the_base_model(tmp_path):
    model, processor, _, lora = resnet(tmp_path / "base")
    processor.save_pretrained(tmp_path / "base")
    export = await exporter(tmp_path, peft.get_peft_model(model, peft.LoraConfig(**lora)))
    assert "preprocessor_config.json" in settings(export("merged"))


async def test_another_base_model_is_named(tmp_path, caplog):
    model, _, _, lora = t5(tmp_path / "base")
    export = await exporter(tmp_path, peft.get_peft_model(model, peft.LoraConfig(**lora)))
    t5(tmp_path / "other")
    export("merged", tmp_path / "other")
    assert "differs from training: name the run's base model" in caplog.text
    model.config.d_ff = 8
    publish(tmp_path / "narrow", type(model)(model.config))
    with pytest.raises(UsageError, match="in another shape than the run"):
        export("merged", tmp_path / "narrow")


class OwnLoss(hf.BertForSequenceClassification):
    pass


class OwnHead(hf.BertPreTrainedModel):
    def __init__(self, config):
        super().__init__(config)
        self.bert, self.head = hf.BertModel(config), torch.nn.Linear(config.hidden_size, 2)
        self.post_init()

    def forward(self, input_ids):
        return [self.head(self.bert(input_ids).pooler_output)]


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize(("kind", "loader"), [(OwnLoss, hf.AutoModelForSequenceClassification), (OwnHead, OwnHead)])
async def test_a_subclass_is_exported(tmp_path, kind, loader, frozen):
    model, *_ = bert(tmp_path / "base", kind)
    model.bert.requires_grad_(not frozen)
    assert_same(loader.from_pretrained((await exporter(tmp_path, model))()), model, TEXT)


async def test_parameters_outside_the_model_get_their_own_file(tmp_path):
    model, scale = t5(tmp_path / "base")[0], torch.nn.Parameter(torch.ones(2))
    export = await exporter(tmp_path, model, optimizers=[torch.optim.SGD([*model.parameters(), scale])])
    assert torch.equal(load_file(export() / "optimizer_only.safetensors")["optimizer_only.0"], scale)


class Sentences(torch.nn.Sequential):
    """Has the structure of a SentenceTransformer, and saves itself as one does."""

    __module__ = "sentence_transformers.model"

    def save(self, path, create_model_card):
        self[0].model.save_pretrained(path)
        modules = [{"name": "0", "path": ""}, {"name": "1", "path": "1_Dense"}]
        with open(f"{path}/modules.json", "w") as file:
            json.dump(modules, file)


async def test_a_sentence_transformer_has_a_folder_for_each_module(tmp_path):
    encoder = bert(tmp_path / "base", hf.BertModel)[0]
    model = Sentences(torch.nn.ModuleDict({"model": encoder}), torch.nn.Linear(16, 4))
    out = (await exporter(tmp_path, model))()
    assert_same(hf.AutoModel.from_pretrained(out), encoder, TEXT)
    torch.testing.assert_close(load_file(out / "1_Dense/model.safetensors"), model[1].state_dict())
    assert "modules.json" in settings(out)
    assert "save_pretrained" not in vars(encoder)


@pytest.mark.parametrize("name", ["../a.json", "/a.json", "a.py", "config.json", "./config.json", "C:a.json"])
def test_a_worker_cannot_choose_other_files(name):
    with pytest.raises(CheckpointError, match="stored settings have the file"):
        saved_files.unpack(saved_files.pack({name: "{}"}))
