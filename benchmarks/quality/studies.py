"""The trials behind the tables and the conclusions in README.md."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from anabranch.merge.average import MergeRules
from anabranch.merge.codecs import encoded_bytes
from anabranch.simulate.merge_time import merge_seconds, typical_fragment
from anabranch.spec import RunSpec
from benchmarks.quality.definition import Trial
from benchmarks.quality.drift import Drift
from benchmarks.quality.recipes import RECIPES
from benchmarks.quality.tables import Comparison, Rates, Row, Staleness
from benchmarks.quality.workloads import Folders

TUNING = (10,)  # the seed of the tables that choose defaults
UNEQUAL, EIGHT = (1, 0.5, 0.25, 0.25), (1,) * 8
SMALL = Trial("gpt-small", speeds=UNEQUAL)
JOBS = {
    "CNN": "job-cnn",
    "GPT from scratch": "job-gpt",
    "full fine-tuning": "job-full",
    "LoRA": "job-lora",
    "classifier": "job-classifier",
}


def drift() -> Drift:
    fitted = {
        "GPT from scratch": "job-gpt",
        "BatchNorm CNN": "job-batchnorm",
        "short fine-tuning": "job-short",
        "classifier, 400 steps": "job-short-classifier",
    }
    tested = {"LoRA": "job-lora", "CNN": "job-cnn", "diffusion": "job-diffusion"}
    return Drift(fitted, tested, ((2, 32), (4, 8), (4, 32), (8, 8)), *TUNING)


def rates() -> Rates:
    return Rates({label: (name, RECIPES[name](Folders()).learning_rate) for label, name in JOBS.items()}, *TUNING)


def varied(base: Trial, *alternatives: dict[str, Any], label: str = "defaults") -> dict[str, Row]:
    """Return a row for `base`, and one for each alternative set of settings."""
    rows = {label: Row(base)}
    for settings in alternatives:
        changes = ", ".join(f"`{key}={value}`" for key, value in settings.items())
        rows[changes if label == "defaults" else f"{label}, {changes}"] = Row(replace(base, settings=settings), label)
    return rows


def skew() -> Comparison:
    slow = Trial("cnn-two-classes", speeds=(1, 1, 0.5, 0.25, 0.25))
    splits = {
        "A": Trial("cnn-two-classes", speeds=(1,) * 5),
        "B": Trial("cnn-unique-class", speeds=(1,) * 5),
        "C": slow,
    }
    rows = {}
    for name, trial in splits.items():
        seeds = range(100, 110) if name == "A" else ()  # Its difference is small, and varies much between seeds.
        rows[f"{name}: FedAvg"] = Row(replace(trial, method="fedavg"), seeds=seeds)
        rows[f"{name}: defaults"] = Row(trial, f"{name}: FedAvg", seeds)
    tokens, same = {"merge.weighting": "tokens"}, replace(slow, workload="cnn")
    rows["C: `merge.weighting=tokens`"] = Row(replace(slow, settings=tokens), "C: FedAvg")
    rows["same data: `merge.weighting=tokens`"] = Row(replace(same, settings=tokens))
    rows["same data: defaults"] = Row(same, "same data: `merge.weighting=tokens`")
    return Comparison(rows, by_accuracy=True)


def poisoning() -> Comparison:
    honest = replace(SMALL, speeds=EIGHT)
    by_one = {
        "one scales its updates by a million": "norm",
        "one flips the sign": "sign",
        "one flips the sign and claims a million times the tokens": "claims",
        "one sends noise of the usual norm": "noise",
        "one repeats an old update": "old",
        "one adds a constant drift of twice its norm": "drift",
    }
    by_three = {"three flip the sign": "sign", "three send the same constant noise": "together"}
    rows = {"all honest": Row(honest)}
    for count, absent, attacks in ((1, "one absent", by_one), (3, "three absent", by_three)):
        rows[absent] = Row(replace(honest, speeds=EIGHT[count:]), "all honest")
        rows |= {label: Row(replace(honest, attack=name, attackers=count), absent) for label, name in attacks.items()}
    return Comparison(rows)


def rules() -> Comparison:
    rows = {}
    for label, name, steps in (
        ("CNN", "cnn", 0),
        ("mixture of experts", "experts", 0),
        ("classifier", "banking", 64),
    ):
        others = [{"merge.matrix": rule} for rule in ("orthogonal", "radial")]
        longer = {"merge.matrix": "radial", "merge.outer_lr": 1.3}
        rows |= varied(Trial(name, speeds=(1, 1), steps=steps), *others, longer, label=label)
    return Comparison(rows, TUNING)


def truncation() -> Comparison:
    rows = {}
    for label, trial, exact in (
        ("classifier", Trial("banking", speeds=(1, 1), steps=64), "lift"),
        ("Pythia-70M", Trial("full-70m", speeds=(1, 1)), "lift"),
        ("wide GPT", Trial("gpt-wide", speeds=(1, 1)), "orthogonal"),
    ):
        rows |= varied(trial, {"merge.matrix": exact}, label=label)
    paced, fragment = "wide GPT at GPU pace", typical_fragment(125e6, RunSpec().rounds.fragments)
    for rule in ("auto", "orthogonal"):
        steps = round(merge_seconds(fragment, MergeRules(truncated=rule == "auto"), 2) / 0.25, 2)
        trial = Trial("gpt-wide", speeds=(1, 1), merge_steps=steps, settings={"merge.matrix": rule})
        rows |= {paced: Row(trial)} if rule == "auto" else {f"{paced}, `merge.matrix={rule}`": Row(trial, paced)}
    return Comparison(rows, TUNING)


def momentum() -> Comparison:
    pairs = (0.7, 0.5), (1.0, 0.5), (0.5, 0.8)
    tried = [{"merge.outer_lr": rate, "merge.outer_momentum": beta} for rate, beta in pairs]
    return Comparison(varied(replace(SMALL, speeds=EIGHT), {"merge.outer_lr": 1.4}, *tried), TUNING)


def settings() -> Comparison:
    rows = varied(
        SMALL,
        *({"merge.matrix": rule} for rule in ("lift", "radial", "average")),
        *({"rounds.inner_steps": steps} for steps in (4, 24, 96)),
        {"rounds.grace_factor": 0.0},
        {"rounds.quorum": "all"},
        {"workers.adoption": "overwrite"},
        {"workers.codec": "bf16", "workers.broadcast": "bf16"},
    )
    return Comparison(rows, TUNING)


def fleets() -> Comparison:
    trials = {
        "step times vary by 10 %": replace(SMALL, jitter=0.1),
        "each worker has 150,000 chips that fail": replace(SMALL, chips=150_000),
    }
    for steps in (32, 128):
        serving = {"serving.policy": "fixed", "serving.every_s": steps}
        trials[f"all serve inference and synchronize every {steps} steps"] = replace(
            SMALL, serves=True, settings=serving
        )
    rows = {"undisturbed": Row(SMALL)} | {label: Row(trial, "undisturbed") for label, trial in trials.items()}
    return Comparison(rows, TUNING)


def staleness() -> Staleness:
    four = replace(SMALL, speeds=(1,) * 4, settings={"rounds.inner_steps": 8})
    delayed = {late: replace(four, transfer_steps=(0, 0, 8 * late, 8 * late)) for late in (0.15, 0.5, 1.5, 4)}
    return Staleness(four, replace(four, speeds=(1, 1)), delayed, (10, 11))


def timed_as(trial: Trial, parameters: int, step_s: float, mbit: float, rank: int | None = None) -> Trial:
    """Give a trial the transfer and merge times of a larger model."""
    spec, workers = RunSpec(), len(trial.speeds)
    fragment = typical_fragment(parameters, spec.rounds.fragments, rank)
    transfer_s = 8 * encoded_bytes(spec.workers.codec, fragment.size) / (1e6 * mbit)
    merge_steps = round(merge_seconds(fragment, MergeRules(truncated=True), workers) / step_s, 2)
    return replace(trial, transfer_steps=(round(transfer_s / step_s, 2),) * workers, merge_steps=merge_steps)


def networks() -> Comparison:
    rows = {"fastest alone": Row(replace(SMALL, method="sync", speeds=(1,)))}
    for mbit in (10, 50, 100, 1000):
        rows[f"125M at {mbit} Mbit/s"] = Row(timed_as(SMALL, 125_000_000, 0.25, mbit), "fastest alone")
    for mbit in (10, 100):
        rows[f"adapters at {mbit} Mbit/s"] = Row(timed_as(SMALL, 10_000_000, 1.0, mbit, rank=16), "fastest alone")
    apart, grouped = replace(SMALL, speeds=EIGHT), replace(SMALL, speeds=(1, 1), batch=8)
    rows["two sites, eight workers"] = Row(timed_as(apart, 125_000_000, 0.25, 100 / 4))
    rows["two sites, one worker each"] = Row(timed_as(grouped, 125_000_000, 0.25, 100), "two sites, eight workers")
    return Comparison(rows)


STUDIES: dict[str, Comparison | Drift | Rates | Staleness] = {
    study.__name__: study()
    for study in (
        drift,
        rates,
        skew,
        poisoning,
        rules,
        truncation,
        momentum,
        settings,
        fleets,
        networks,
        staleness,
    )
}
#: The others are only printed.
PUBLISHED = ("drift", "rates", "skew", "networks", "staleness")
