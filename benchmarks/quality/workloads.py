"""The workloads: a model, its data, and the recipe with which one would train it on a single machine."""

from __future__ import annotations

import csv
import gzip
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from anabranch.workers.tasks.base import CosineSchedule
from anabranch.workers.tasks.gpt import GPTTask

WARMUP = 0.05  # of a whole job; the rate then falls linearly to zero, as in the Trainer


@dataclass(frozen=True)
class Folders:
    """Where the datasets are. They are not part of the project."""

    data: Path = Path("data")
    fashion_mnist: Path = Path("/usr/share/datasets/fashion-mnist")


class Score(NamedTuple):
    loss: float  # nats per prediction
    accuracy: float  # percent of predictions


class Workload(ABC):
    """Examples are opaque to everything but `predict`."""

    steps: int  # of the fastest machine
    batch: int  # examples per step and machine
    learning_rate: float
    step_s: float  # measured on one core of the machine that `simulate/merge_time.py` was measured on
    shared = False  # whether workers would take their data from the run, as the built-in tasks do
    scored_at_once = 128
    train_size = 2**31  # examples in one epoch
    max_norm: float | None = 1.0  # at which a whole job clips its gradients; this is the Trainer's
    accumulation = 1  # micro-batches in a whole job's batch, whose loss is the mean over all of their tokens

    def __init__(self, folders: Folders) -> None:
        self.folders = folders

    @property
    def files(self) -> list[Path]:
        """The dataset files that must exist."""
        return []

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model. The caller seeds torch."""

    @abstractmethod
    def examples(self, seed: int, worker: int) -> Iterator[Any]:
        """Yield one worker's training examples without end."""

    def dataset(self, steps: int) -> Sequence[Any]:
        """Return the training set of a whole job with so many steps."""
        return list(islice(self.examples(0, 0), min(steps * self.batch, self.train_size)))

    def sampler(self, examples: Sequence[Any]) -> torch.utils.data.Sampler[int]:
        """Return the order of a whole job."""
        return torch.utils.data.RandomSampler(range(len(examples)))

    @abstractmethod
    def heldout(self) -> Sequence[Any]:
        """Return examples that no worker trains on."""

    @abstractmethod
    def predict(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return logits [predictions, classes] and targets [predictions]."""

    def tokens(self, examples: Sequence[Any]) -> torch.Tensor | None:
        """Return what a language model from scratch gets for these examples."""
        return None

    def loss(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, int]:
        """Return the mean loss, and the number of predictions."""
        logits, targets = self.predict(model, examples)
        return functional.cross_entropy(logits, targets), len(targets)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return torch.optim.AdamW(trained, self.learning_rate, fused=True)

    def rate(self, done: float) -> float:
        """Return the learning rate after this share of the run: constant, then falling to a tenth."""
        return self.learning_rate * min(1.0, 0.1 + 3 * (1 - done))

    @torch.no_grad()
    def score(self, model: nn.Module) -> Score:
        model.eval()
        examples, loss, right, count = self.heldout(), 0.0, 0, 0
        for start in range(0, len(examples), self.scored_at_once):
            logits, targets = self.predict(model, examples[start : start + self.scored_at_once])
            loss += float(functional.cross_entropy(logits, targets, reduction="sum"))
            right += int((logits.argmax(-1) == targets).sum())
            count += len(targets)
        return Score(loss / count, 100 * right / count)


def shuffled(examples: Sequence[Any], seed: int, worker: int) -> Iterator[Any]:
    """Yield epoch after epoch in an order that belongs to this worker."""
    generator = np.random.default_rng([seed, worker])
    while True:
        yield from (examples[index] for index in generator.permutation(len(examples)))


class ByteGPT(Workload):
    """The built-in `gpt` task, from scratch, on the sources of Python's standard library."""

    steps, batch, step_s, shared = 1000, 2, 0.009, True
    layers, width, context, windows = 3, 64, 64, 2048

    def __init__(self, folders: Folders, learning_rate: float = 3e-3) -> None:
        super().__init__(folders)
        self.learning_rate = learning_rate
        shape = {"layers": self.layers, "width": self.width, "heads": 4, "lookback": 4, "context": self.context}
        self._task = GPTTask({**shape, "batch": 1})

    def model(self) -> nn.Module:
        return self._task.build_model()

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return self._task.build_optimizer(model)

    def rate(self, done: float) -> float:
        return CosineSchedule(self.learning_rate, self.learning_rate / 10, 50, 1000).at(int(1000 * done))

    def examples(self, seed: int, worker: int) -> Iterator[torch.Tensor]:
        for batch in self._task.batches(seed, f"w{worker}"):
            yield torch.cat([batch.inputs[0], batch.targets[0, -1:]])

    def heldout(self) -> list[torch.Tensor]:
        return list(torch.tensor(self._task._corpus().heldout_windows(self.windows, self.context)).long())

    def tokens(self, examples: Sequence[Any]) -> torch.Tensor:
        return torch.stack(list(examples))

    def predict(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        windows = self.tokens(examples)
        output = model(windows[:, :-1])
        return getattr(output, "logits", output).flatten(0, 1), windows[:, 1:].flatten()


class SmallGPT(ByteGPT):
    """One layer, for studies with many workers and many rows."""

    steps, step_s = 600, 0.0035
    layers, context = 1, 32


class WideGPT(SmallGPT):
    """Wide enough for the truncated spectral rules."""

    steps, batch, width, step_s = 400, 4, 384, 0.035


class Experts(ByteGPT):
    """A small Mixtral with stacked expert weights, from scratch in a loop that does not announce that."""

    steps, batch, step_s, shared = 500, 4, 0.019, False

    def model(self) -> nn.Module:
        from transformers import MixtralConfig, MixtralForCausalLM

        config = MixtralConfig(
            vocab_size=256,
            hidden_size=64,
            intermediate_size=96,
            num_hidden_layers=2,
            num_attention_heads=4,
            num_key_value_heads=4,
            num_local_experts=8,
            num_experts_per_tok=2,
            use_cache=False,
        )
        return MixtralForCausalLM(config)


class FullFineTuning(Workload):
    """A pretrained language model learns the answers of the GSM8K problems that fit `longest` tokens."""

    name = "EleutherAI/pythia-14m"
    steps, batch, learning_rate, step_s = 160, 2, 2e-5, 0.18
    longest, scored, scored_at_once = 112, 160, 4

    @property
    def files(self) -> list[Path]:
        return [self.folders.data / f"gsm8k_{part}.jsonl" for part in ("train", "test")]

    def model(self) -> nn.Module:
        from transformers import AutoModelForCausalLM

        return AutoModelForCausalLM.from_pretrained(self.name, dtype=torch.float32, use_cache=False)

    @cached_property
    def _parts(self) -> list[list[tuple[list[int], list[int]]]]:
        from transformers import AutoTokenizer

        tokenizer, parts = AutoTokenizer.from_pretrained(self.name), []
        for path in self.files:
            with path.open(encoding="utf-8-sig") as file:
                rows = [json.loads(line) for line in file if line.strip()]
            questions = tokenizer([row["question"] + "\n" for row in rows]).input_ids
            answers = tokenizer([row["answer"] + tokenizer.eos_token for row in rows]).input_ids
            parts.append([(q, a) for q, a in zip(questions, answers, strict=True) if len(q + a) <= self.longest])
        return parts

    def examples(self, seed: int, worker: int) -> Iterator[Any]:
        return shuffled(self._parts[0], seed, worker)

    def heldout(self) -> Sequence[Any]:
        return self._parts[1][: self.scored]

    def predict(self, model: Any, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        # Padding on the right needs no mask in a causal model, and only the answers need logits.
        ids = nn.utils.rnn.pad_sequence([torch.tensor(q + a[:-1]) for q, a in examples], batch_first=True)
        hidden = model.base_model(input_ids=ids).last_hidden_state
        answers = torch.cat([hidden[row, len(q) - 1 : len(q + a) - 1] for row, (q, a) in enumerate(examples)])
        return model.get_output_embeddings()(answers), torch.tensor([token for _, a in examples for token in a])


class WideFineTuning(FullFineTuning):
    name = "EleutherAI/pythia-70m"
    steps, batch, step_s, scored = 48, 1, 0.7, 64


class Banking(Workload):
    """All of MiniLM and a new head learn the 77 intents of BANKING77."""

    name = "sentence-transformers/all-MiniLM-L6-v2"
    steps, batch, learning_rate, step_s = 200, 8, 5e-5, 0.23

    @property
    def files(self) -> list[Path]:
        return [self.folders.data / f"banking77_{part}.csv" for part in ("train", "test")]

    def model(self) -> nn.Module:
        from transformers import AutoModelForSequenceClassification

        return AutoModelForSequenceClassification.from_pretrained(self.name, num_labels=77)

    @cached_property
    def _parts(self) -> list[list[tuple[list[int], int]]]:
        from transformers import AutoTokenizer

        tokenize, parts = partial(AutoTokenizer.from_pretrained(self.name), truncation=True, max_length=20), []
        for path in self.files:
            with path.open(encoding="utf-8-sig", newline="") as file:
                parts.append([(row["text"], row["category"]) for row in csv.DictReader(file)])
        labels = sorted({label for _, label in parts[0]})
        return [[(tokenize(text).input_ids, labels.index(label)) for text, label in part] for part in parts]

    def examples(self, seed: int, worker: int) -> Iterator[Any]:
        return shuffled(self._parts[0], seed, worker)

    def heldout(self) -> Sequence[Any]:
        return sorted(self._parts[1][::2], key=lambda example: len(example[0]))

    def predict(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        ids = nn.utils.rnn.pad_sequence([torch.tensor(tokens) for tokens, _ in examples], batch_first=True)
        return model(input_ids=ids, attention_mask=ids != 0).logits, torch.tensor([label for _, label in examples])


Split = Callable[[torch.Tensor], torch.Tensor]  # from the labels to the site of each example


class Fashion(Workload):
    """A LeNet learns Fashion-MNIST with SGD. Without a `split`, every worker has all of the data."""

    steps, batch, learning_rate, step_s = 800, 16, 0.01, 0.003

    def __init__(self, folders: Folders, split: Split | None = None) -> None:
        super().__init__(folders)
        self._split = split

    @property
    def files(self) -> list[Path]:
        names = [f"{part}-{kind}-ubyte.gz" for part in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")]
        return [self.folders.fashion_mnist / name for name in names]

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 6, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(256, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, 10),
        )

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), self.learning_rate, momentum=0.9)

    @cached_property
    def _parts(self) -> list[list[tuple[Any, int]]]:
        raw = [np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8) for path in self.files]
        return [
            list(zip(images[16:].reshape(-1, 1, 28, 28), labels[8:].tolist(), strict=True))
            for images, labels in (raw[:2], raw[2:])
        ]

    def examples(self, seed: int, worker: int) -> Iterator[Any]:
        own = self._parts[0]
        if self._split is not None:
            sites = self._split(torch.tensor([label for _, label in own])).tolist()
            own = [example for example, site in zip(own, sites, strict=True) if site == worker]
        return shuffled(own, seed, worker)

    def heldout(self) -> Sequence[Any]:
        return self._parts[1]

    def predict(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        images = (torch.from_numpy(np.stack([image for image, _ in examples])) / 255 - 0.29) / 0.35
        return model(images), torch.tensor([label for _, label in examples])


WORKLOADS: dict[str, Callable[[Folders], Workload]] = {
    "gpt": ByteGPT,
    "gpt-small": SmallGPT,
    "gpt-wide": partial(WideGPT, learning_rate=1e-3),
    "experts": Experts,
    "full-70m": WideFineTuning,
    "banking": Banking,
    "cnn": Fashion,
    "cnn-two-classes": partial(Fashion, split=lambda labels: labels % 5),
    "cnn-unique-class": partial(Fashion, split=lambda y: torch.where(y == 9, 4, torch.arange(len(y)) % 4)),
}
