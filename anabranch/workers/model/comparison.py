"""Compares a member's model with the run's in everything that gives the synchronized weights their meaning.

A difference that makes merging certainly wrong refuses the member, and any other is a warning. Whatever one side does
not record, as in a run from an older release, is not compared.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from anabranch.errors import LayoutMismatch, UsageError
from anabranch.workers.model.adapter_guards import has_changed_base
from anabranch.workers.model.fingerprint import beyond_quantization, distances, other_tokens
from anabranch.workers.model.revision import pinned_revision
from anabranch.workers.model.tensors import Selection, persistent_buffers, plain_name, unwrapped

log = logging.getLogger("anabranch.worker")

ALLOW_VARIABLE = "ANABRANCH_ALLOW_DIFFERENCES"
_SCALE = ("lora_alpha", "alpha_pattern", "use_rslora", "alpha", "scaling", "projection_prng_key", "random_loc_seed")
_MEANING = re.compile(  # config keys that change the function which the same weights compute
    r"model_type|problem_type|rope_(theta|type)|rope_\w+\.factor|(partial_)?rotary_\w+|position_embedding_type"
    r"|hidden_act(ivation)?|activation(_function)?|feed_forward_proj|scale_embedding|scale_attn_\w+|is_decoder"
    r"|num_(attention_|key_value_)?heads|n_heads?|(en|de)coder_attention_heads|num_experts_per_tok"
)
_LOCAL = re.compile(  # config keys that workers may choose, or that are compared separately
    r"_.*|(torch_)?dtype|use_cache|transformers_version|architectures|id2label|label2id|quantization_config|auto_map"
    r"|.*(drop|token_id|suppress_tokens|initializer|checkpointing).*|output_.*|return_dict|mask_.*|task_specific_params"
)
_SETTINGS = {"chat_template": "chat template", "preprocessor": "preprocessor", "modules": "pooling or module list"}


@dataclass(frozen=True)
class ModelDifference:
    text: str
    certain: bool = True  # whether merging is certainly wrong


def allows_differences(argument: bool) -> bool:
    """Whether the argument `allow_differences` or its environment variable is set."""
    return is_switched_on(ALLOW_VARIABLE) or argument


def is_switched_on(variable: str) -> bool:
    """Read an environment variable that is 1 or 0. Raises `UsageError` for any other value."""
    value = os.environ.get(variable, "")
    if value.lower() not in ("", "0", "false", "no", "1", "true", "yes"):
        raise UsageError(f"{variable} = {value!r}: it must be 1 or 0")
    return value.lower() in ("1", "true", "yes")


def compare(selection: Selection, ours: Mapping[str, Any], run: Mapping[str, Any], *, allow: bool) -> None:
    """Raise `LayoutMismatch` for the first certain difference unless `allow` is set, and warn about the others."""
    found = list(differences(selection, ours, run))
    if not allow and (first := next((difference for difference in found if difference.certain), None)):
        raise LayoutMismatch(
            f"this model differs from the run's: {first.text}. If that is intended, set {ALLOW_VARIABLE}=1 or pass "
            "allow_differences=True"
        )
    for difference in found:
        log.warning("this model differs from the run's: %s", difference.text)


def differences(selection: Selection, ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    for check in (_labels, _vocabulary, _adapters, _configuration, _settings, _revision):
        yield from _tolerantly(check(ours, run))
    yield from _tolerantly(_frozen(selection, ours, run))


def _tolerantly(found: Iterator[ModelDifference]) -> Iterator[ModelDifference]:
    try:
        yield from found
    except (AttributeError, KeyError, TypeError, ValueError) as error:  # Another member wrote the description.
        log.warning("a part of the run's model description is unreadable and is not compared: %r", error)


def _labels(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    here, there = (side.get("architecture", {}).get("id2label") or {} for side in (ours, run))
    if any(all(re.fullmatch(r"LABEL_\d+", str(label)) for label in side.values()) for side in (here, there)):
        return  # These placeholders mean that a script has not named its labels.
    other = [number for number in here if there.get(number, here[number]) != here[number]]
    folded = {str(label).casefold(): number for number, label in there.items()}
    moved = [n for n in other if folded.get(str(here[n]).casefold(), n) != n]
    for number in (moved or other)[:1]:
        yield ModelDifference(
            f"label {number} is {here[number]!r} here, {there[number]!r} in the run. Give every worker the same "
            "labels in the same order, for example with sorted()",
            certain=bool(moved),  # Otherwise they may be other names for the same classes.
        )


def _vocabulary(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    text = other_tokens(ours.get("vocabulary", {}), run.get("vocabulary", {}))
    if text:
        yield ModelDifference(f"{text}. Give every worker the same tokenizer, and add tokens in the same order")


def _adapters(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    for name, config in ours.get("adapters", {}).items():
        first = run.get("adapters", {}).get(name)
        if first is not None:
            for key in _SCALE:
                here = config.get(key) or 0
                there = first.get(key) or 0
                if here != there:
                    yield ModelDifference(
                        f"adapter {name!r} has {key} = {here} here, {there} in the run. Use the same adapter "
                        "configuration on every worker"
                    )


def _configuration(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    here, there = (dict(_flat(side.get("architecture", {}))) for side in (ours, run))
    other = [key for key, value in here.items() if there.get(key, value) != value]
    certain = [key for key in other if any(_MEANING.fullmatch(end) for end in _endings(key))]
    for key in (certain or other)[:1]:
        text = f"the configuration has {key} = {here[key]!r:.80} here, {there[key]!r:.80} in the run"
        yield ModelDifference(f"{text}. Load the model with the same settings on every worker", bool(certain))


def _flat(config: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        if value is None or _LOCAL.fullmatch(key):
            continue
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{key}.")
        else:  # transformers 5 moved rope_theta into rope_parameters.
            yield (prefix.removesuffix("rope_parameters.") if key == "rope_theta" else prefix) + key, value


def _endings(key: str) -> list[str]:
    parts = key.split(".")
    return [parts[-1], ".".join(parts[-2:])]


def _settings(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    here = ours.get("digests", {})
    there = run.get("digests", {})
    for key, name in _SETTINGS.items():
        if key in here and there.get(key, here[key]) != here[key]:
            yield ModelDifference(f"its {name} is not the first worker's, which exports use", certain=False)


def _revision(ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    here = ours.get("revision")
    there = pinned_revision(run, ours.get("name"))
    if here and there and here != there:
        text = f"the base model's revision is {here} here, {there} in the run. Restart with the run's revision"
        yield ModelDifference(text, certain=False)


def _frozen(selection: Selection, ours: Mapping[str, Any], run: Mapping[str, Any]) -> Iterator[ModelDifference]:
    named = {plain_name(name): p for name, p in unwrapped(selection).named_parameters() if not p.requires_grad}
    found = dict(distances(named, run.get("frozen", {})))
    shared = [name for name in found if name in selection.extra and name not in selection.declared]
    if shared:
        yield ModelDifference(f"the frozen tensor {shared[0]!r} has other values, and takes the run's", certain=False)
    other = [name for name in found if name not in selection.extra]
    is_derived = has_changed_base(selection)  # The run's adapter then fits only the first worker's weights.
    certain = [name for name in other if is_derived or beyond_quantization(named[name], found[name])]
    for name in (certain or other)[:1]:
        yield ModelDifference(
            f"the frozen tensor {name!r} has other values (one of {len(other)}, off by {100 * found[name]:.1f} %). "
            f"Load the same base model as the first worker{_origin(run)}, or have a new run share the tensor with "
            "also_sync",
            certain=bool(certain) and not _is_rescaled(ours) and not _is_rescaled(run),
        )
    buffers = {name: there for name, _, there in persistent_buffers(selection)}
    for name, _ in list(distances(buffers, run.get("buffers", {})))[:1]:
        yield ModelDifference(
            f"the buffer {name!r} has other values. Add it to merge.buffers to share it", certain=False
        )


def _origin(run: Mapping[str, Any]) -> str:
    if not run.get("name"):
        return ""
    return f" ({run['name']!s:.200})"


def _is_rescaled(description: Mapping[str, Any]) -> bool:
    """Whether a quantizer such as AWQ may have moved scales into the tensors that it did not quantize."""
    quantization = description.get("architecture", {}).get("quantization_config")
    return bool(quantization) and quantization.get("quant_method") != "bitsandbytes"
