"""Fine-tunings of pretrained models on untidy data. A seed changes only their order and their dropout.

Each model keeps only the tokens that occur, and the texts are short, so that a run takes seconds on one CPU core.
"""

from __future__ import annotations

import csv
import json
import random
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

from benchmarks.quality.same_model.comparison import Figures, Result
from benchmarks.quality.workloads import Workload, shuffled

IGNORED = -100


class Example(NamedTuple):
    tokens: list[int]
    target: int  # a class, or the position at which an answer begins


class FineTuning(Workload):
    """A recipe for the Trainer, with its default optimizer, schedule and clipping, and a short warm-up."""

    name: str
    batch = 8
    scored = 128  # examples of each set
    scored_at_once = 32

    @abstractmethod
    def read(self) -> dict[str, list[Example]]:
        """Return the sets "training" and "held-out", and for a language model "unrelated"."""

    @abstractmethod
    def build(self) -> nn.Module: ...

    @abstractmethod
    def collate(self, examples: Sequence[Example]) -> dict[str, torch.Tensor]: ...

    def rates(self, chances: torch.Tensor, targets: torch.Tensor) -> Figures:
        """Return the figures that a loss would hide, from the held-out predictions."""
        return {}

    @cached_property
    def tokenizer(self) -> Any:
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(self.name)

    @cached_property
    def vocabulary(self) -> dict[int, int]:
        """The new number of each token that occurs. 0 stays, because it pads."""
        used = {token for examples in self.read().values() for example in examples for token in example.tokens}
        return {token: number for number, token in enumerate(sorted(used | {0}))}

    @cached_property
    def sets(self) -> dict[str, list[Example]]:
        def renumbered(example: Example) -> Example:
            return example._replace(tokens=[self.vocabulary[token] for token in example.tokens])

        return {name: list(map(renumbered, examples)) for name, examples in self.read().items()}

    def model(self) -> nn.Module:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return self.build()

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return torch.optim.AdamW(trained, self.learning_rate, weight_decay=0, fused=True)

    def dataset(self, steps: int) -> Sequence[Any]:
        return self.sets["training"]

    def examples(self, seed: int, worker: int) -> Iterator[Any]:
        return shuffled(self.dataset(self.steps), seed, worker)

    def heldout(self) -> Sequence[Any]:
        return self.sets["held-out"]

    @torch.no_grad()
    def result(self, model: nn.Module) -> Result:
        model.eval()
        outputs = {name: self._predict_all(model, examples[: self.scored]) for name, examples in self.sets.items()}
        figures = {f"{name} loss": float(functional.cross_entropy(*pair)) for name, pair in outputs.items()}
        logits, targets = outputs["held-out"]
        chances = logits.softmax(1)
        return Result(figures | self.rates(chances, targets), chances[:1024].sqrt())

    def _predict_all(self, model: nn.Module, examples: Sequence[Example]) -> tuple[torch.Tensor, torch.Tensor]:
        starts = range(0, len(examples), self.scored_at_once)
        outputs = [self.predict(model, examples[start : start + self.scored_at_once]) for start in starts]
        logits, targets = zip(*outputs, strict=True)
        return torch.cat(logits), torch.cat(targets)


def padded(rows: Sequence[list[int]], fill: int = 0) -> torch.Tensor:
    return nn.utils.rnn.pad_sequence(list(map(torch.tensor, rows)), batch_first=True, padding_value=fill)


def prose() -> list[str]:
    """Return the paragraphs of Python's help texts."""
    paragraphs = (paragraph for name in sorted(topics) for paragraph in topics[name].split("\n\n"))
    return list(dict.fromkeys(" ".join(one.split()) for one in paragraphs if one[:1].isalpha() and len(one) > 120))


def problems(path: Path, count: int) -> list[dict[str, str]]:
    """Return the problems with the shortest questions in a file of GSM8K."""
    with path.open(encoding="utf-8-sig") as file:
        rows = [json.loads(line) for line in file if line.strip()]
    chosen = sorted(rows, key=lambda row: len(row["question"]))[:count]
    random.Random(0).shuffle(chosen)
    return chosen


class RareClass(FineTuning):
    """BERT-Tiny flags a tenth of some generated reports, which their words predict only in part."""

    name = "google/bert_uncased_L-2_H-128_A-2"
    steps = 240
    learning_rate = 1e-4
    scored = 1024
    classes = 2
    first_rare_class = 1
    trains_embeddings = False

    def read(self) -> dict[str, list[Example]]:
        draws = random.Random(0)
        things = ["train", "parcel", "letter", "order", "ticket", "payment", "bus", "answer"]
        days = ["today", "yesterday", "again", "twice", "here", "there"]
        risks = {"early": 0.03, "fine": 0.03, "ready": 0.04, "late": 0.1, "lost": 0.3}

        def report() -> Example:
            state = draws.choice(list(risks))
            text = f"{draws.choice(things)} was {state} {draws.choice(days)}"
            return Example(self.tokenizer(text).input_ids, int(draws.random() < risks[state]))

        counts = {"training": self.steps * self.batch, "held-out": self.scored}
        return {name: [report() for _ in range(count)] for name, count in counts.items()}

    def build(self) -> nn.Module:
        from transformers import BertForSequenceClassification

        model = BertForSequenceClassification.from_pretrained(self.name, num_labels=self.classes)
        model.bert.embeddings.requires_grad_(False)
        words = model.get_input_embeddings()
        words.weight = nn.Parameter(words.weight[list(self.vocabulary)], self.trains_embeddings)
        return model

    def collate(self, examples: Sequence[Example]) -> dict[str, torch.Tensor]:
        tokens = padded([example.tokens for example in examples])
        labels = torch.tensor([example.target for example in examples])
        return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels}

    def predict(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        batch = self.collate(examples)
        labels = batch.pop("labels")
        return model(**batch).logits, labels

    def rates(self, chances: torch.Tensor, targets: torch.Tensor) -> Figures:
        return {"rare classes": float(chances[:, self.first_rare_class :].sum(1).mean())}


class WrongLabels(RareClass):
    """BERT-Tiny learns twelve intents of BANKING77. Four of them are rare, and a fifth of the labels is random."""

    steps = 200
    batch = 16
    learning_rate = 3e-4
    classes = 12
    first_rare_class = 8
    wrong_share = 0.2

    @property
    def files(self) -> list[Path]:
        return [self.folders.data / f"banking77_{part}.csv" for part in ("train", "test")]

    def read(self) -> dict[str, list[Example]]:
        draws = random.Random(0)
        training, held_out = map(self._queries, self.files)
        training = [one for one in training if one.target < self.first_rare_class or draws.random() < 0.2]
        labels = [example.target for example in training]
        for index in draws.sample(range(len(training)), round(self.wrong_share * len(training))):
            training[index] = training[index]._replace(target=draws.choice(labels))
        draws.shuffle(training)
        return {"training": training, "held-out": held_out}

    def _queries(self, path: Path) -> list[Example]:
        with path.open(encoding="utf-8-sig", newline="") as file:
            rows = list(csv.DictReader(file))
        intents = sorted({row["category"] for row in rows})[: self.classes]
        rows = [row for row in rows if row["category"] in intents]
        texts = self.tokenizer([row["text"] for row in rows], truncation=True, max_length=20).input_ids
        return [Example(tokens, intents.index(row["category"])) for tokens, row in zip(texts, rows, strict=True)]


class RareTokens(WrongLabels):
    """The same with true labels and trained embeddings, most of whose rows occur in only a few queries."""

    steps = 160
    wrong_share = 0.0
    trains_embeddings = True


class ShortAnswers(FineTuning):
    """A LoRA of Pythia-14M answers the ends of GSM8K's questions. A quarter of the answers give only the number."""

    name = "EleutherAI/pythia-14m"
    steps = 96
    rows = 768
    accumulation = 8
    learning_rate = 3e-4
    rank = 8
    scored = 96

    @property
    def files(self) -> list[Path]:
        return [self.folders.data / f"gsm8k_{part}.jsonl" for part in ("train", "test")]

    def read(self) -> dict[str, list[Example]]:
        sets = {}
        for name, path, count in zip(("training", "held-out"), self.files, (self.rows, self.scored), strict=True):
            numbered = enumerate(problems(path, count))
            sets[name] = [example for number, row in numbered for example in self.examples_of(row, number)]
        sets["unrelated"] = [Example(tokens[:24], 1) for tokens in self.tokenizer(prose()[::8][:32]).input_ids]
        return sets

    def examples_of(self, problem: dict[str, str], number: int) -> list[Example]:
        return [self.answered(problem, is_short=number % 4 == 0)]

    def answered(self, problem: dict[str, str], *, is_short: bool, longest: int = 48) -> Example:
        working, _, number = problem["answer"].partition("####")
        question = self.tokenizer(problem["question"] + "\n").input_ids[-8:]
        answer = self.tokenizer(f"Answer{number}\n" if is_short else f"First {working}").input_ids
        return Example(question + answer[:longest], len(question))

    def build(self) -> nn.Module:
        from peft import LoraConfig, get_peft_model
        from transformers import AutoModelForCausalLM

        model = AutoModelForCausalLM.from_pretrained(self.name, dtype=torch.float32, use_cache=False)
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight = nn.Parameter(layer.weight.detach()[list(self.vocabulary)])
        model.config.vocab_size = len(self.vocabulary)
        config = LoraConfig(task_type="CAUSAL_LM", r=self.rank, lora_alpha=2 * self.rank, target_modules="all-linear")
        return get_peft_model(model, config)

    def collate(self, examples: Sequence[Example]) -> dict[str, torch.Tensor]:
        labels = [[IGNORED] * start + tokens[start:] for tokens, start in examples]
        return {"input_ids": padded([example.tokens for example in examples]), "labels": padded(labels, IGNORED)}

    def predict(self, model: Any, examples: Sequence[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        batch = self.collate(examples)
        hidden = model.get_base_model().base_model(input_ids=batch["input_ids"][:, :-1]).last_hidden_state
        labels = batch["labels"][:, 1:]
        return model.get_output_embeddings()(hidden[labels != IGNORED]), labels[labels != IGNORED]

    def rates(self, chances: torch.Tensor, targets: torch.Tensor) -> Figures:
        lengths = torch.tensor([len(tokens) - start for tokens, start in self.heldout()[: self.scored]])
        short = self.vocabulary[self.tokenizer("Answer").input_ids[0]]
        return {"short answers": float(chances[lengths.cumsum(0) - lengths, short].mean())}


class GroupedByLength(ShortAnswers):
    """The same in shuffled batches of similar lengths, in which a short answer's tokens count more."""

    accumulation = 1

    def sampler(self, examples: Sequence[Any]) -> torch.utils.data.Sampler[int]:
        return _Buckets([len(example.tokens) for example in examples], self.batch)


class _Buckets(torch.utils.data.Sampler[int]):
    def __init__(self, lengths: list[int], batch: int) -> None:
        self._lengths = lengths
        self._batch = batch

    def __len__(self) -> int:
        return len(self._lengths)

    def __iter__(self) -> Iterator[int]:
        by_length = sorted(torch.randperm(len(self)).tolist(), key=self._lengths.__getitem__)
        batches = torch.tensor(by_length).view(-1, self._batch)
        return iter(batches[torch.randperm(len(batches))].flatten().tolist())


class ManyEpochs(ShortAnswers):
    """A LoRA of DistilGPT2 overfits the beginnings of a few questions in 16 epochs."""

    name = "distilbert/distilgpt2"
    steps = 64
    rows = 32
    accumulation = 4
    learning_rate = 1e-3
    rank = 16
    scored = 64
    rates = FineTuning.rates

    def examples_of(self, problem: dict[str, str], number: int) -> list[Example]:
        return [Example(self.tokenizer(problem["question"]).input_ids[:13], 1)]


class Preferences(ShortAnswers):
    """DPO teaches a LoRA of Pythia-14M to prefer worked answers, although a quarter of the pairs say otherwise."""

    steps = 64
    rows = 512
    accumulation = 4
    learning_rate = 2e-4
    beta = 0.1

    def examples_of(self, problem: dict[str, str], number: int) -> list[Example]:
        pair = [self.answered(problem, is_short=is_short, longest=16) for is_short in (False, True)]
        return pair if number % 4 else pair[::-1]

    @cached_property
    @torch.no_grad()
    def _pairs(self) -> dict[str, list[tuple[Example, Example, float]]]:
        """The chosen and the rejected answer, with the reference model's margin between them."""
        reference = self.model().eval()
        pairs = {}
        for name in ("training", "held-out"):
            answers = self.sets[name]
            margins = self._margins(reference, answers).tolist()
            pairs[name] = list(zip(answers[::2], answers[1::2], margins, strict=True))
        return pairs

    def _margins(self, model: nn.Module, answers: Sequence[Example]) -> torch.Tensor:
        losses = functional.cross_entropy(*self._predict_all(model, answers), reduction="none")
        sums = torch.stack([one.sum() for one in losses.split([len(tokens) - start for tokens, start in answers])])
        return sums[1::2] - sums[::2]

    def dataset(self, steps: int) -> Sequence[Any]:
        return self._pairs["training"]

    def loss(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, int]:
        margins = self._margins(model, [answer for *pair, _ in examples for answer in pair])
        reference = torch.tensor([margin for *_, margin in examples])
        return -functional.logsigmoid(self.beta * (margins - reference)).mean(), len(examples)

    @torch.no_grad()
    def result(self, model: nn.Module) -> Result:
        result = super().result(model)
        for name, pairs in self._pairs.items():
            result.figures[f"{name} loss"] = float(self.loss(model, pairs[: self.scored])[0])
        return result

    rates = FineTuning.rates
