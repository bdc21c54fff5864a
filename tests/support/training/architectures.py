"""Passes tiny public architectures through the examination and repetitions: `python -m ... [NAME...]`.

It prints a line of JSON for each. Each builder returns a model, a function that draws a batch, and its loss.
"""

import json
import sys
import traceback
from contextlib import ExitStack
from functools import partial
from unittest import mock

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from tests.support.training.turn_taker import BATCH, TURNS, TurnTaker

LAYERS = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TOKENS = {"vocab_size": 64, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = {**LAYERS, **TOKENS, "num_key_value_heads": 2, "head_dim": 8}
HALVES = {
    f"{half}_{name}": size
    for half in ("encoder", "decoder")
    for name, size in {"layers": 1, "attention_heads": 2, "ffn_dim": 16}.items()
}
TRANSLATOR = {**HALVES, **TOKENS, "d_model": 16, "decoder_start_token_id": 1}
VISION = {**LAYERS, "image_size": 16, "patch_size": 8}


def noise(*shape):
    return torch.randn(BATCH, *shape)


def classes(*shape):
    return torch.randint(2, (BATCH, *shape))


def tokens():
    return torch.randint(3, 50, (BATCH, 6))


def text():
    return {"input_ids": tokens(), "labels": tokens()}


def pictures():
    return {"pixel_values": noise(3, 16, 16), "labels": classes()}


# --- transformers -----------------------------------------------------------------------------------------


def transformer(name, options, draw=text, adapt=lambda model: model, **more):
    import transformers

    kind = getattr(transformers, name)
    return adapt(kind(kind.config_class(**options | more))), draw, lambda model, batch: model(**batch).loss


def with_lora(model, is_reentrant=False):
    import peft

    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))


def with_a_hook(model):
    model.model.encoder.conv1.register_forward_hook(lambda _, __, output: output.requires_grad_())
    return with_lora(model, is_reentrant=True)


def in_eight_bits(model):
    import bitsandbytes
    from bitsandbytes.autograd import _functions

    _functions.MatMul8bitFp = _functions.MatMul8bitLt  # CUDA's path notes the columns with outliers.
    layer = bitsandbytes.nn.Linear8bitLt(16, 16, has_fp16_weights=False, threshold=2.0)
    model.model.layers[0].mlp.up_proj = layer.requires_grad_(False).to("cpu")
    return model


def long_rope():
    lengths = iter([3, 6] * len(TURNS))
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [2.0] * 4, "rope_theta": 1e4}

    def draw():
        return dict.fromkeys(["input_ids", "labels"], tokens()[:, : next(lengths)].clone())

    return transformer("Phi3ForCausalLM", DECODER, draw, rope_parameters=rope, original_max_position_embeddings=4)


def qwen_vl(name, **vision):
    def draw():
        batch = text()
        batch["input_ids"][:, :2] = torch.tensor([61, 60])
        batch["attention_mask"] = (torch.arange(6) < torch.randint(3, 7, (BATCH, 1))).long()
        batch["mm_token_type_ids"] = (batch["input_ids"] == 60).int()
        return batch | {
            "pixel_values": torch.randn(4 * BATCH, 24),
            "image_grid_thw": torch.tensor([[1, 2, 2]] * BATCH),
        }

    vision |= {"depth": 1, "num_heads": 2, "patch_size": 2}
    vision |= dict.fromkeys(["hidden_size", "intermediate_size", "out_hidden_size"], 16)
    rope = {"rope_type": "default", "mrope_section": [2, 1, 1], "rope_theta": 1e4}
    options = {"text_config": DECODER | {"rope_parameters": rope}, "vision_config": vision}
    return transformer(name, options, draw, image_token_id=60, vision_start_token_id=61)


def whisper(**options):
    def draw():
        return {"input_features": noise(80, 8), "labels": tokens()}

    return transformer("WhisperForConditionalGeneration", TRANSLATOR, draw, max_source_positions=4, **options)


def wav2vec2():
    def draw():
        return {"input_values": noise(128), "labels": tokens()}

    convolution = {"conv_dim": [8], "conv_stride": [4], "conv_kernel": [4], "num_conv_pos_embeddings": 4}
    return transformer("Wav2Vec2ForCTC", LAYERS | TOKENS | convolution, draw)


def clip():
    def draw():
        return {"input_ids": tokens(), "pixel_values": noise(3, 16, 16), "return_loss": True}

    return transformer("CLIPModel", {"text_config": LAYERS | TOKENS, "vision_config": VISION}, draw)


class SentenceEncoder(nn.ModuleList):
    """It fills and returns its argument, as a SentenceTransformer does."""

    def forward(self, features):
        features["embedding"] = self[0](features["input_ids"]).pooler_output
        return features


def sentence_encoder():
    model = SentenceEncoder([transformer("BertModel", LAYERS | TOKENS)[0]])
    return model, text, lambda model, batch: model(batch)["embedding"].square().mean()


# --- diffusers --------------------------------------------------------------------------------------------

BLOCKS = {"block_out_channels": [8], "norm_num_groups": 2, "layers_per_block": 1}
HEADS = {"num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 8, "in_channels": 4}


def denoiser(name, options, shape=(4, 4, 4), conditions=dict, latents_of=lambda batch: batch):
    import diffusers

    def loss_of(model, batch):
        latents = latents_of(batch)
        added = torch.randn_like(latents)
        predicted = model(latents + added, timestep=torch.randint(1000, (BATCH,)), **conditions()).sample
        return mse_loss(predicted, added - latents)

    return getattr(diffusers, name)(**options), partial(noise, *shape), loss_of


def prompts():
    return {"encoder_hidden_states": noise(2, 8)}


def pooled_prompts():
    return prompts() | {"pooled_projections": noise(8)}


def unconditional_unet():
    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"]}
    return denoiser("UNet2DModel", BLOCKS | blocks, (3, 4, 4))


def stable_diffusion():
    encoder = autoencoder("AutoencoderKL")[0].requires_grad_(False)
    blocks = {"down_block_types": ["CrossAttnDownBlock2D"], "up_block_types": ["UpBlock2D"]}
    options = BLOCKS | blocks | {"cross_attention_dim": 8, "attention_head_dim": 2}
    return denoiser(
        "UNet2DConditionModel", options, (3, 4, 4), prompts, lambda batch: encoder.encode(batch).latent_dist.sample()
    )


def flux(has_cache=False):
    def conditions():
        return pooled_prompts() | {"img_ids": torch.zeros(4, 3), "txt_ids": torch.zeros(2, 3)}

    cache = iter([noise(4, 4) for _ in TURNS])
    options = HEADS | {"joint_attention_dim": 8, "pooled_projection_dim": 8}
    options |= {"num_single_layers": 1, "axes_dims_rope": (2, 2, 4)}
    return denoiser(
        "FluxTransformer2DModel", options, (4, 4), conditions, lambda one: next(cache) if has_cache else one
    )


def stable_diffusion_3():
    options = {"joint_attention_dim": 8, "pooled_projection_dim": 8, "caption_projection_dim": 16, "out_channels": 4}
    return denoiser("SD3Transformer2DModel", HEADS | options | {"sample_size": 4}, conditions=pooled_prompts)


def dit():
    return denoiser(
        "DiTTransformer2DModel", HEADS | {"sample_size": 4}, conditions=lambda: {"class_labels": classes()}
    )


def wan():
    options = HEADS | {"out_channels": 4, "text_dim": 8, "ffn_dim": 16, "attention_head_dim": 12}
    return denoiser("WanTransformer3DModel", options, (4, 1, 4, 4), prompts)


def autoencoder(name):
    import diffusers

    model = getattr(diffusers, name)(**BLOCKS)
    return model, partial(noise, 3, 4, 4), lambda model, batch: mse_loss(model(batch).sample, batch)


# --- timm, MONAI and torch --------------------------------------------------------------------------------


def classifier(model, *shape):
    return model, lambda: (noise(*shape), classes()), lambda model, batch: cross_entropy(model(batch[0]), batch[1])


def of_timm(name, **options):
    import timm

    return classifier(timm.create_model(name, num_classes=2, drop_path_rate=0.1, **options), 3, 32, 32)


def of_monai(name, **options):
    # MONAI needs these at import, but torch 2.16 no longer exports them.
    torch.jit.interface, torch.jit.script = torch.jit._script.interface, torch.jit._script.script
    import monai

    def draw():
        return [monai.data.MetaTensor(tensor) for tensor in (noise(1, 32, 32), classes(1, 32, 32))]

    def loss_of(model, batch):
        outputs = model(batch[0])
        return sum(criterion(head, batch[1]) for head in (outputs.unbind(1) if outputs.ndim == 5 else [outputs]))

    criterion = monai.losses.DiceCELoss(to_onehot_y=True, softmax=True)
    return getattr(monai.networks.nets, name)(spatial_dims=2, in_channels=1, out_channels=2, **options), draw, loss_of


def dynamic_unet(**options):
    sizes = {"kernel_size": [3] * 4, "strides": [1, 2, 2, 2], "upsample_kernel_size": [2] * 3, "filters": [2] * 4}
    return of_monai("DynUNet", **sizes, **options)


class Recurrent(nn.Module):
    def __init__(self, is_stateful):
        super().__init__()
        self.lstm = nn.LSTM(4, 2, batch_first=True)
        self.is_stateful = is_stateful
        self.state = None

    def forward(self, inputs):
        state = tuple(part.detach() for part in self.state) if self.is_stateful and self.state else None
        outputs, self.state = self.lstm(inputs, state)
        return outputs[:, -1]


class Measured(nn.Linear):
    def __init__(self):
        import torchmetrics

        super().__init__(4, 2)
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)

    def forward(self, inputs):
        outputs = super().forward(inputs)
        self.accuracy(outputs, classes())
        return outputs


def quantized(is_frozen):
    from torch.ao import quantization

    model = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 2))
    model.qconfig = quantization.get_default_qat_qconfig()
    model = quantization.prepare_qat(model)
    model(noise(4))
    return classifier(model.apply(quantization.disable_observer) if is_frozen else model, 4)


llama = partial(transformer, "LlamaForCausalLM", DECODER)
ARCHITECTURES = {
    "llama": llama,
    "llama with lora": partial(llama, adapt=with_lora),
    "llama with reentrant checkpoints": partial(llama, adapt=partial(with_lora, is_reentrant=True)),
    "llama in eight bits": partial(llama, adapt=in_eight_bits),
    "gemma 3": partial(transformer, "Gemma3ForCausalLM", DECODER),
    "mixtral": partial(transformer, "MixtralForCausalLM", DECODER, output_router_logits=True),
    "qwen 3 moe": partial(transformer, "Qwen3MoeForCausalLM", DECODER, num_experts=8, moe_intermediate_size=8),
    "phi 3 with longrope": long_rope,
    "qwen 2.5 vl": partial(qwen_vl, "Qwen2_5_VLForConditionalGeneration", window_size=8),
    "qwen 3 vl": partial(qwen_vl, "Qwen3VLForConditionalGeneration", deepstack_visual_indexes=[0]),
    "gpt 2": partial(transformer, "GPT2LMHeadModel", TOKENS, n_embd=16, n_layer=1, n_head=2),
    "mamba": partial(transformer, "MambaForCausalLM", TOKENS, hidden_size=16, num_hidden_layers=1),
    "bert": partial(transformer, "BertForMaskedLM", LAYERS | TOKENS),
    "deberta": partial(transformer, "DebertaV2ForMaskedLM", LAYERS | TOKENS),
    "modernbert": partial(transformer, "ModernBertForMaskedLM", LAYERS | TOKENS),
    "bart": partial(transformer, "BartForConditionalGeneration", TRANSLATOR),
    "t5": partial(transformer, "T5ForConditionalGeneration", TRANSLATOR, d_ff=16, d_kv=2, num_layers=1),
    "whisper": whisper,
    "whisper with a hook": partial(whisper, adapt=with_a_hook),
    "wav2vec 2": wav2vec2,
    "vit": partial(transformer, "ViTForImageClassification", VISION, pictures),
    "dinov2": partial(transformer, "Dinov2ForImageClassification", VISION, pictures),
    "clip": clip,
    "sentence encoder": sentence_encoder,
    "unconditional unet": unconditional_unet,
    "stable diffusion": stable_diffusion,
    "stable diffusion 3": stable_diffusion_3,
    "flux": flux,
    "flux with cached latents": partial(flux, has_cache=True),
    "dit": dit,
    "wan": wan,
    "vae": partial(autoencoder, "AutoencoderKL"),
    "vq-vae": partial(autoencoder, "VQModel"),
    "resnet": partial(of_timm, "test_resnet"),
    "efficientnet": partial(of_timm, "test_efficientnet"),
    "convnext": partial(of_timm, "test_convnext"),
    "nfnet": partial(of_timm, "test_nfnet"),
    "byobnet": partial(of_timm, "test_byobnet"),
    "mambaout": partial(of_timm, "test_mambaout"),
    "timm's vit": partial(of_timm, "test_vit", img_size=32, depth=1),
    "swin": partial(of_timm, "swin_tiny_patch4_window7_224", img_size=32, embed_dim=6, depths=[2], num_heads=[2]),
    "monai's unet": partial(of_monai, "UNet", channels=[2, 4], strides=[2]),
    "attention unet": partial(of_monai, "AttentionUnet", channels=[2, 4], strides=[2]),
    "segresnet": partial(of_monai, "SegResNet", blocks_down=[1, 1], blocks_up=[1]),
    "unetr": partial(of_monai, "UNETR", img_size=32, feature_size=2, hidden_size=8, mlp_dim=8, num_heads=2),
    "dynunet": dynamic_unet,
    "dynunet with deep supervision": partial(dynamic_unet, deep_supervision=True, deep_supr_num=2),
    "lstm with an unused state": lambda: classifier(Recurrent(is_stateful=False), 5, 4),
    "stateful lstm": lambda: classifier(Recurrent(is_stateful=True), 5, 4),
    "metric within the model": lambda: classifier(Measured(), 4),
    "quantization with observers": partial(quantized, is_frozen=False),
    "quantization with frozen observers": partial(quantized, is_frozen=True),
}


def examine(name):
    """Return the obstacle's name, or else whether each repetition had its record's loss and reached no weight."""
    torch.manual_seed(0)
    model, draw, loss_of = ARCHITECTURES[name]()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, 1e-3)

    def body(model):
        loss = loss_of(model, worker.data)
        loss.backward()
        with unobserved():
            optimizer.step()
        return loss.item(), any(parameter.grad is not None for parameter in trained)

    with ExitStack() as stack:
        worker = TurnTaker(stack, model.train(), draw=draw)
        losses, are_real = zip(*worker.run(body, TURNS), strict=True)
    if worker.evidence.obstacle:
        return worker.evidence.obstacle.name
    if list(are_real) != TURNS or worker.evidence.stores_batches:
        return f"computes {sum(are_real)} batches, or loads them all"
    if any(losses[place] != losses[place - 1] for place, is_own in enumerate(TURNS) if not is_own):
        return f"has the losses {losses}"
    return "divided with other data" if worker.evidence.has_other_data else "divided"


def import_torchvision():
    """timm needs it, but none of its kernels. Beside another build of torch, two operators are then undefined."""
    import torch._dynamo  # Its own operators must be registered as usual.

    with mock.patch.object(torch.library, "register_fake"):
        import torchvision  # noqa: F401


if __name__ == "__main__":
    import_torchvision()
    for name in sys.argv[1:] or ARCHITECTURES:
        try:
            verdict = examine(name)
        except Exception:
            verdict = traceback.format_exc(limit=-3)
        sys.stdout.write(json.dumps([name, verdict]) + "\n")
