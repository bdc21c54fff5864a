"""The task `hf`: full or LoRA fine-tuning of a Hugging Face causal language model.

The model is a `save_pretrained` folder with a tokenizer, or a hub name. The tokenizer and frozen weights are not
synchronized, so all members need the same ones; `task.options.checksum` enforces this. The `hf` extra (transformers,
and peft for LoRA) is imported lazily.
"""

from __future__ import annotations

import hashlib
import logging
import sys
import threading
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from anabranch._util.values import folder
from anabranch.errors import SpecError, UsageError
from anabranch.workers.data.chat_formats import parse_mapping
from anabranch.workers.data.chat_templates import stop_tokens
from anabranch.workers.data.chat_tokens import ChatSource
from anabranch.workers.data.conversations import AnswerBatch, Conversations, load_conversations
from anabranch.workers.data.corpus import heldout_length, windows
from anabranch.workers.data.datasets import TokenWindows
from anabranch.workers.data.decoding import check_encoding
from anabranch.workers.data.preview import preview_lines
from anabranch.workers.data.repositories import HUB_NAME, locate
from anabranch.workers.data.tokens import TokenCorpus, load_tokens
from anabranch.workers.model.devices import accelerators, forked_rng
from anabranch.workers.model.precision import DTYPES, LossScale, compute_dtype
from anabranch.workers.tasks.base import Recipe, TokenBatch, continued, generator_of
from anabranch.workers.tasks.gradients import micro_batches
from anabranch.workers.tasks.options import read_options, require

log = logging.getLogger("anabranch.worker")

_LOADING = threading.Lock()  # transformers patches its classes while loading, which is not thread-safe

HELDOUT_WINDOWS = 64
_TEXT_CONTEXT = 128  # packed text loses nothing to a short context
_HASHED = (
    "*.safetensors",
    "*.bin",
    "config.json",
    "tokenizer*",
    "vocab*",
    "merges.txt",
    "spiece.model",
    "*.tiktoken",
)


@dataclass(frozen=True)
class HFConfig(Recipe):
    """The options of the task `hf`, as in `[task.options]` of run.toml. Lengths are in tokens of the tokenizer."""

    model: str = ""  # model and tokenizer folder, or owner/name on the hub; --model overrides it
    revision: str = ""  # hub branch, tag or commit; the run keeps the commit that its first worker loads
    data: str = ""  # file, folder or owner/name on the hub (--data); empty: the Python standard library's sources
    data_config: str = ""  # config of a dataset repository
    split: str = ""  # split of a dataset repository; empty: train
    eval_data: str = ""  # separate evaluation data; without it or `eval_split`, 5 % of `data` is held out
    eval_split: str = ""  # evaluation split of `eval_data`, or else of `data`
    column: str = ""  # text column of record files (--column); empty: plain text files
    columns: str = ""  # column mapping for `chat`, such as prompt=title,completion=body
    template: bool = True  # false: concatenate messages even if the tokenizer has a chat template
    encoding: str = ""  # of the files that are not Unicode; empty: detected
    chat: bool = False  # train on the answers in conversations; `sample` then answers a question
    checksum: str = ""  # required checksum of the model folder; empty: not checked
    context: int = 0  # inputs per sequence; 0: chosen from the conversations, or 128 for text
    batch: int = 4  # windows per step
    optimizer: str = "adamw"  # or muon
    learning_rate: float = 5e-5
    final_learning_rate: float = 5e-6
    warmup_tokens: int = 10_000
    total_tokens: int = 10_000_000
    beta1: float = 0.9
    beta2: float = 0.98
    weight_decay: float = 0.01
    dtype: str = "auto"  # compute dtype, also used for frozen weights; trainable weights are float32
    load_in_4bit: bool = False  # quantize frozen weights to NF4 while loading
    gradient_checkpointing: bool | str = "auto"  # auto: on an accelerator, if the model supports it
    micro_batch_tokens: int = 2048  # most inputs per forward pass; a larger batch accumulates gradients
    max_mb: float = 256  # 10⁶ bytes of text that are read at most
    lora: bool = False
    lora_r: int = 8
    lora_alpha: int = 16
    lora_dropout: float = 0.0
    lora_targets: str = "all-linear"  # or names of modules, with commas between them

    def __post_init__(self) -> None:
        require(self.context >= 0, "context", self.context, "at least 1, or 0 for automatic")
        require(not parse_mapping(self.columns) or self.chat, "columns", self.columns, "empty unless chat = true")
        for name in ("batch", "max_mb", "lora_r", "lora_alpha", "micro_batch_tokens"):
            require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        super().__post_init__()
        require(0 <= self.lora_dropout < 1, "lora_dropout", self.lora_dropout, "at least 0, below 1")
        allowed = self.encoding and check_encoding(self.encoding)
        if allowed:
            require(False, "encoding", self.encoding, allowed)
        require(self.dtype in DTYPES, "dtype", self.dtype, f"one of {', '.join(DTYPES)}")
        require(self.lora or not self.load_in_4bit, "load_in_4bit", True, "false (no --4bit) unless lora = true")
        checkpointing = self.gradient_checkpointing
        require(
            checkpointing in (True, False, "auto"), "gradient_checkpointing", checkpointing, "true, false or auto"
        )
        require(bool(self.targets), "lora_targets", self.lora_targets, "all-linear, or names of modules")

    @property
    def separate_evaluation(self) -> bool:
        return bool(self.eval_data or self.eval_split)

    @property
    def max_bytes(self) -> int:
        return round(self.max_mb * 1e6)

    @property
    def targets(self) -> str | list[str]:
        """The target modules in PEFT's format."""
        if self.lora_targets == "all-linear":
            return self.lora_targets
        return [name.strip() for name in self.lora_targets.split(",") if name.strip()]


class HFTask:
    """The task `hf`, which fine-tunes a Hugging Face causal language model (a `base.SharedTask`).

    Text is packed: windows span files, which are separated by the end token.
    """

    def __init__(self, options: Mapping[str, Any] | None = None) -> None:
        """Validate the options and the model's location, without loading anything."""
        self.config = read_options(HFConfig, options or {}, "hf")
        self._embedded: int | None = None  # the model's vocabulary size, once built
        self._loss_scales: dict[torch.device, LossScale] = defaultdict(LossScale)
        model = folder(self.config.model)
        if not self.config.model or not (model / "config.json").is_file():
            require(
                bool(HUB_NAME.fullmatch(self.config.model)) and not model.is_dir(),
                "model",
                self.config.model,
                "a folder with a config.json on this machine, or owner/name on the hub; name one with --model",
            )
            self._place: str | Path = self.config.model
        else:
            self._place = model
        require(not (self.config.chat and self.config.column), "column", self.config.column, "empty with chat = true")

    # --- the model ----------------------------------------------------------------------------------------

    def build_model(self, device: torch.device | str = "cpu") -> nn.Module:
        """Load the model, with new adapters if `lora` is set. Raises `SpecError` for a wrong or unusable model."""
        device = torch.device(device)
        model = self._load(device)
        found = checksum_of(self._place) if isinstance(self._place, Path) else self.folder.name[:16]  # its revision
        log.info("model folder: checksum %s (set task.options.checksum to refuse any other)", found)
        require(self.config.checksum in ("", found), "checksum", self.config.checksum, f"this folder's, {found}")
        limit = getattr(model.config.get_text_config(), "max_position_embeddings", None)
        self._limit = limit
        require(
            limit is None or self.config.context <= limit,
            "context",
            self.config.context,
            f"at most the model's max_position_embeddings = {limit}",
        )
        model.config.use_cache = False  # training needs no KV cache
        self._embedded = getattr(model.get_input_embeddings(), "num_embeddings", None)
        checkpointing = self._enable_checkpointing(model, device)
        log.info(
            "computing in %s%s, %s gradient checkpointing",
            str(compute_dtype(self.config.dtype, device)).removeprefix("torch."),
            " on quantized weights" if getattr(model, "is_quantized", False) else "",
            "with" if checkpointing else "without",
        )
        return (self._with_adapters(model) if self.config.lora else model).to(device)

    def _load(self, device: torch.device) -> Any:
        """Load the pretrained model. Only one whose weights stay frozen gets less precision than float32."""
        transformers = _needed("transformers")
        transformers.utils.logging.disable_progress_bar()  # it would clutter each worker's log
        if self.config.lora:
            dtype = compute_dtype(self.config.dtype, device)
        else:
            dtype = torch.float32
        if self.config.load_in_4bit:
            quantized = _in_four_bits(dtype, device)
        else:
            quantized = {}
        try:
            with _LOADING:
                model = transformers.AutoModelForCausalLM.from_pretrained(
                    self._place, revision=self._commit, dtype=dtype, **quantized
                )
        except (OSError, ValueError) as error:
            raise SpecError(f"task.options.model = {self.config.model!r} cannot be loaded: {error}") from error
        model.config._commit_hash = self._commit  # `described` reads it; only older transformers set it themselves.
        for module in model.modules():
            # On some CPUs, an evaluation makes bitsandbytes repack its weights into a form that cannot be trained.
            if hasattr(module, "support_avx512bf16_for_cpu"):
                module.support_avx512bf16_for_cpu = False
        return model

    def _enable_checkpointing(self, model: Any, device: torch.device) -> bool:
        """Enable gradient checkpointing as the options ask, and return whether it is on."""
        wish = self.config.gradient_checkpointing
        possible = model.supports_gradient_checkpointing
        require(possible or wish is not True, "gradient_checkpointing", wish, f"false for {type(model).__name__}")
        enabled = bool(possible and device.type != "cpu" if wish == "auto" else wish)
        if enabled:
            # Recent transformers have renamed the method.
            enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
            if device.type == "mps":
                options = {"context_fn": _repeat_mps_draws}
            else:
                options = {}
            enable({"use_reentrant": False, **options})
        return enabled

    @cached_property
    def folder(self) -> Path:
        """The local folder of the model's files, after any download."""
        if isinstance(self._place, Path):
            return self._place
        fetch = import_module("transformers.utils").cached_file
        return Path(str(fetch(self._place, "config.json", revision=self.config.revision or None))).parent

    @property
    def _commit(self) -> str | None:
        """The hub commit that all files come from, after which the cache names their folder."""
        if isinstance(self._place, Path):
            return None
        return self.folder.name

    @cached_property
    def _limit(self) -> int | None:
        """The longest input that the model accepts, if it declares one."""
        try:
            config = _needed("transformers").AutoConfig.from_pretrained(self._place, revision=self._commit)
        except (OSError, ValueError) as error:
            raise SpecError(f"task.options.model = {self.config.model!r} cannot be loaded: {error}") from error
        return getattr(config.get_text_config(), "max_position_embeddings", None)

    @property
    def _window(self) -> int:
        """Inputs per window of packed text, or of text that is continued without a template."""
        if self.config.context:
            return self.config.context
        limit = self._limit or sys.maxsize
        if self.config.chat:
            return limit
        return min(limit, _TEXT_CONTEXT)

    def _with_adapters(self, model: Any) -> nn.Module:
        peft = _needed("peft")
        transposed = any(type(module).__name__ == "Conv1D" for module in model.modules())  # GPT-2's own linear layer
        settings = peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=self.config.lora_r,
            lora_alpha=self.config.lora_alpha,
            lora_dropout=self.config.lora_dropout,
            target_modules=self.config.targets,
            fan_in_fan_out=transposed,
        )
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", FutureWarning)  # PEFT uses names that transformers has deprecated
                adapted: nn.Module = peft.get_peft_model(model, settings)
        except ValueError as error:
            raise SpecError(f"task.options.lora_targets = {self.config.lora_targets!r}: {error}") from error
        return adapted

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        # On an accelerator, torch's default implementation needs a temporary copy of all parameters.
        return self.config.build_optimizer(model, fused=True if accelerators(model.parameters()) else None)

    def loss(self, model: nn.Module, batch: TokenBatch | AnswerBatch) -> torch.Tensor:
        """Mean cross entropy in nats per token."""
        parts = micro_batches(batch, self.config.micro_batch_tokens)
        return torch.stack([self._cross_entropy(model, part) * (part.tokens / batch.tokens) for part in parts]).sum()

    def _cross_entropy(self, model: nn.Module, batch: TokenBatch | AnswerBatch) -> torch.Tensor:
        with self._autocast(batch.inputs.device):
            logits: torch.Tensor = model(input_ids=batch.inputs).logits  # [B, T, vocabulary]
        return functional.cross_entropy(logits.flatten(0, 1).float(), batch.targets.flatten())

    def accumulate_gradients(self, model: nn.Module, batch: TokenBatch | AnswerBatch) -> torch.Tensor:
        """Backpropagate `loss` and return it, holding the activations of only one micro-batch at a time."""
        device = batch.inputs.device
        if compute_dtype(self.config.dtype, device) == torch.float16:
            return self._loss_scales[device].backward(model, partial(self._backward, model, batch))
        return self._backward(model, batch, 1.0)

    def _backward(self, model: nn.Module, batch: TokenBatch | AnswerBatch, scale: float) -> torch.Tensor:
        losses = []
        for part in micro_batches(batch, self.config.micro_batch_tokens):
            loss = self.loss(model, part) * (part.tokens / batch.tokens)
            torch.autograd.backward(loss * scale)
            losses.append(loss.detach())
        return torch.stack(losses).sum()

    def _autocast(self, device: torch.device) -> AbstractContextManager[Any]:
        dtype = compute_dtype(self.config.dtype, device)
        if dtype == torch.float32:
            return nullcontext()
        return torch.autocast(device.type, dtype)

    def learning_rate(self, global_tokens: int) -> float:
        return self.config.rate(global_tokens)

    # --- the data -----------------------------------------------------------------------------------------

    @property
    def batch(self) -> int:
        """Windows per step."""
        return self.config.batch

    def dataset(self) -> TokenWindows | Conversations:
        """Return the conversations, or else the training tokens in windows of `context`."""
        if self.config.chat:
            return self._conversations[0]
        return TokenWindows(self._tokens.train, self._window, self._tokens.fingerprint)

    def batches(self, seed: int, worker: str) -> Iterator[TokenBatch | AnswerBatch]:
        """Yield random conversations or windows without end, in an order that the seed and the worker decide."""
        rng = generator_of(seed, worker)
        while self.config.chat:
            train = self._conversations[0]
            yield train.batch(rng.integers(0, len(train), size=self.config.batch), 0)
        while True:
            last = self._last_start(self._tokens.train, self._window)
            starts = rng.integers(0, last + 1, size=self.config.batch)
            yield TokenBatch.of(windows(self._tokens.train, starts, self._window))

    def heldout_batches(self) -> list[TokenBatch | AnswerBatch]:
        """64 windows or conversations, or as many as there are, spread evenly over those held out."""
        if self.config.chat:
            held = self._heldout_conversations()
            chosen = np.unique(np.linspace(0, len(held) - 1, num=HELDOUT_WINDOWS).astype(np.int64))
            borders = range(self.config.batch, chosen.size, self.config.batch)
            return [held.batch(part, 0) for part in np.split(chosen, borders)]
        separate = self.config.separate_evaluation
        size = self.config.batch
        if separate:
            heldout = self._load_tokens(evaluation=True).train
        else:
            heldout = self._tokens.heldout
        length = heldout_length(heldout, self._window)
        last = self._last_start(heldout, length)
        starts = np.unique(np.linspace(0, last, num=HELDOUT_WINDOWS).astype(np.int64))
        parts = (starts[at : at + size] for at in range(0, starts.size, size))
        return [TokenBatch.of(windows(heldout, part, length)) for part in parts]

    def _last_start(self, tokens: Any, length: int) -> int:
        last = int(tokens.size) - length - 1
        if last < 0:
            raise UsageError(
                f"task.options.data has only {tokens.size} tokens in its smaller part (training or held-out), a "
                f"window takes {self._window + 1}: add text or choose a smaller task.options.context"
            )
        return last

    def preview(self, examples: int) -> Iterator[str]:
        """Describe the conversations as they are trained on, without loading the model's weights."""
        return preview_lines(self._conversations[0], self._heldout_conversations(), self.tokenizer, examples)

    def _locate(self, evaluation: bool) -> Path | None:
        """Return the local place of the training or evaluation data, or None for the standard library."""
        config = self.config
        if evaluation:
            name = config.eval_data or config.data
            split = config.eval_split
        else:
            name = config.data
            split = config.split
        require(bool(name) or not split, "data", "", "set with --data when a split is named")
        if not name:
            return None
        return locate(name, config.data_config if name == config.data else "", split, config.max_bytes)

    @cached_property
    def _conversations(self) -> tuple[Conversations, Conversations]:
        return self._load_conversations(evaluation=False)

    def _heldout_conversations(self) -> Conversations:
        if self.config.separate_evaluation:
            return self._load_conversations(evaluation=True)[0]
        return self._conversations[1]

    def _load_conversations(self, *, evaluation: bool) -> tuple[Conversations, Conversations]:
        config = self.config
        place = self._locate(evaluation)
        if place is None:
            raise SpecError("task.options.data = '': it must be set with --data when chat = true")
        source = ChatSource(place, config.max_bytes, config.columns, config.encoding)
        found = load_conversations(
            source, self.tokenizer, config.context, self._limit, not config.separate_evaluation
        )
        self._check_known(lambda: max(part.largest for part in found))
        return found

    @cached_property
    def _tokens(self) -> TokenCorpus:
        return self._load_tokens(evaluation=False)

    def _load_tokens(self, *, evaluation: bool) -> TokenCorpus:
        config = self.config
        found = load_tokens(
            self._locate(evaluation), self.tokenizer, config.max_bytes, config.encoding, config.column
        )
        self._check_known(lambda: max(int(part.max()) for part in (found.train, found.heldout)))
        if config.separate_evaluation:
            return found.unsplit()
        return found

    def _check_known(self, largest: Callable[[], int]) -> None:
        """Reject token ids beyond the embedding table, which would crash training later. Unused ones are allowed."""
        if self._embedded is None or len(self.tokenizer) <= self._embedded or (token := largest()) < self._embedded:
            return
        raise SpecError(
            f"task.options.model = {self.config.model!r}: its tokenizer produces token {token} "
            f"({self.tokenizer.convert_ids_to_tokens(token)!r}) for this data, but the vocabulary size is "
            f"{self._embedded}: use the matching tokenizer, or save the model after model.resize_token_embeddings"
        )

    @cached_property
    def tokenizer(self) -> Any:
        try:
            tokenizer = _needed("transformers").AutoTokenizer.from_pretrained(self._place, revision=self._commit)
        except (OSError, ValueError) as error:
            raise SpecError(
                f"task.options.model = {self.config.model!r} has no tokenizer that can be loaded: {error}"
            ) from error
        if not self.config.template:
            tokenizer.chat_template = None
        return tokenizer

    # --- generation ---------------------------------------------------------------------------------------

    @torch.inference_mode()
    def sample(self, model: nn.Module, prompt: str, length: int, temperature: float, seed: int) -> str:
        """Generate `length` tokens after `prompt`. With `chat`, generate an answer of at most that length."""
        device = next(model.parameters()).device
        if self.config.chat and self.tokenizer.chat_template is not None:
            return self._answer(model, prompt, length, temperature, seed)
        tokens: list[int] = self.tokenizer(prompt)["input_ids"] or [self.tokenizer.eos_token_id or 0]

        def logits(tokens: list[int]) -> torch.Tensor:
            window = torch.tensor([tokens[-self._window :]], device=device)  # [1, T]
            last: torch.Tensor = model(input_ids=window).logits[0, -1]  # [vocabulary]
            return last

        made = continued(logits, tokens, length, temperature, seed)
        if self.config.chat and self.tokenizer.eos_token_id in made:
            made = made[: made.index(self.tokenizer.eos_token_id)]
        text: str = self.tokenizer.decode(made)
        return text

    def _answer(self, model: Any, question: str, length: int, temperature: float, seed: int) -> str:
        """Generate the answer to a question, prefixed with a newline."""
        asked = [{"role": "user", "content": question}]
        text = self.tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=True)
        inputs = self.tokenizer(text, add_special_tokens=False, return_tensors="pt").to(
            next(model.parameters()).device
        )
        likeliest: dict[str, Any] = {"do_sample": False, "temperature": None, "top_p": None, "top_k": None}
        chosen: dict[str, Any] = {"do_sample": True, "temperature": temperature} if temperature > 0 else likeliest
        stops = stop_tokens(self.tokenizer, model.generation_config.eos_token_id)
        if stops:
            chosen["eos_token_id"] = stops
        with forked_rng(model.parameters()):
            torch.manual_seed(seed)
            made = model.generate(**inputs, max_new_tokens=length, use_cache=True, **chosen)
        answer: str = self.tokenizer.decode(made[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        return f"\n{answer}"


def checksum_of(folder: Path) -> str:
    """Hash the weights, config and tokenizer files. Resharding changes the hash: copy the folder, do not re-save."""
    digest = hashlib.sha256()
    for path in sorted({path for pattern in _HASHED for path in folder.glob(pattern) if path.is_file()}):
        file_digest = hashlib.sha256()
        with path.open("rb") as file:
            while chunk := file.read(2**20):
                file_digest.update(chunk)
        digest.update(f"{path.name}:{file_digest.hexdigest()}\n".encode())
    return digest.hexdigest()[:16]


def _repeat_mps_draws() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
    """Return contexts for a checkpointed forward pass and its recomputation that give both the same dropout masks.
    Torch does this only for the generators of other devices."""
    return nullcontext(), _mps_rng_at(torch.mps.get_rng_state())


@contextmanager
def _mps_rng_at(state: torch.Tensor) -> Iterator[None]:
    current = torch.mps.get_rng_state()
    torch.mps.set_rng_state(state)
    try:
        yield
    finally:
        torch.mps.set_rng_state(current)


def _in_four_bits(dtype: torch.dtype, device: torch.device) -> dict[str, Any]:
    """Return the arguments of `from_pretrained` that quantize each weight on its way to the device, as in QLoRA."""
    try:
        import_module("bitsandbytes")
    except ImportError as error:
        raise UsageError(f"--4bit (task.options.load_in_4bit) needs: pip install bitsandbytes ({error})") from error
    settings = _needed("transformers").BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
    )
    return {"quantization_config": settings, "device_map": {"": str(device)}}


def _needed(module: str) -> Any:
    try:
        return import_module(module)
    except ImportError as error:
        raise UsageError(
            f"the task hf needs {module}; in the Anabranch checkout, run: pip install '.[hf]' ({error})"
        ) from error
