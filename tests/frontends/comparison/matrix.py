"""The options of the scripts that are compared. A seed always gives the same ones."""

import os
import random

from tests.frontends.comparison.scripts.options import Options

VARIABLE = "ANABRANCH_COMPARISONS"
RARELY, SOMETIMES = (False, False, False, False, True), (False, False, True)

_BOTH = {
    "size": (64, 62, 58),  # in batches of four: whole, ragged, and an odd number
    "accumulation": (1, 1, 2, 3, 4),
    "drop_last": SOMETIMES,
    "optimizer": ("adamw", "adamw", "sgd"),
    "eval_on_start": SOMETIMES,
    "eval_sets": (1, 1, 2),
    "stop": ("no", "no", "no", "early", "early", "callback"),
    "best": (False, True),
    "save": ("no", "steps", "epoch", "epoch"),
    "keep": (None, 1, 2),
    "shared": (False, True),
    "resume": SOMETIMES,
    "processes": (0, 0, 0, 0, 1, 2),
    "data": ("list", "list", "list", "changing", "changing", "stream", "shuffled_stream"),
    "subclass": RARELY,
    "skip": RARELY,
    "join_at": (0.4, 1.1),
    "stall_at": (0.6, 1.3),
    "kill_at": (0.8, 1.5, 2.0),
}
_OF_GPUS = {"precision": ("float32", "float32", "autocast", "bfloat16"), "compiled": SOMETIMES}
CHOICES = {
    "transformers": _BOTH
    | {
        "length": ("epochs", "steps", "fraction"),
        "schedule": ("step", "cosine", "plateau", "callback"),
        "evaluation": ("no", "steps", "steps", "epoch", "epoch"),
        "order": ("shuffle", "shuffle", "by_length"),
        "tokens": (False, True),
    },
    "lightning": _BOTH
    | {
        "length": ("epochs", "epochs", "steps"),
        "limit_batches": (None, None, None, 13, 0.8),
        "schedule": ("step", "epoch", "plateau", "callback", "optimizer_step"),
        "manual": RARELY,
        "evaluation": ("no", "epoch", "epoch", "second_epoch", "fraction", "batches", "steps"),
        "order": ("shuffle", "sequential", "generator"),
        "averaging": ("no", "no", "no", "no", "swa", "ema"),
    },
}


def seeds(default):
    """The default ones, unless the environment asks for COUNT or FIRST:END."""
    asked = os.environ.get(VARIABLE)
    return range(*map(int, asked.split(":"))) if asked else default


def draw(trainer, seed):
    """Each option at random, and then those changed that the trainer itself cannot combine with the others."""
    choose = random.Random(f"{trainer} {seed}").choice
    drawn = {name: choose(values) for name, values in (CHOICES[trainer] | _OF_GPUS).items()}
    for needs in (_any_script_needs, {"transformers": _transformers_needs, "lightning": _lightning_needs}[trainer]):
        for changes in needs(lambda: Options(trainer, **drawn)):
            drawn.update(changes)
    return Options(trainer, **drawn)


def _any_script_needs(now):
    if now().stream:
        yield {"length": "steps", "resume": False, "skip": False, "processes": min(now().processes, 1)}
        yield {"order": "shuffle", "limit_batches": None}
    if now().optimizer == "sgd":
        yield {"rate": 0.06}
    if now().skip:
        yield {"length": "epochs"}
    if now().evaluation == "no":
        yield {"best": False, "eval_on_start": False, "eval_sets": 1}
        yield {"stop": "no"} if now().stop == "early" else {}
        yield {"schedule": "step"} if now().schedule == "plateau" else {}
    if now().save == "no":
        yield {"save": "epoch"} if now().best or now().resume else {"keep": None}
    if now().join_at > max(now().stall_at, now().kill_at):  # Nobody would be left to train.
        yield {"kill_at": 1.5}


def _transformers_needs(now):
    if now().resume and now().stop == "early":  # The checkpoint's score would come again, and stop it at once.
        yield {"eval_on_start": False}
    if now().best:
        yield {"save": now().evaluation}
    if now().subclass:
        yield {"order": "sequential"}
        yield {"resume": False} if now().save == "steps" else {}  # Within an epoch, Accelerate drops the subclass.
    if now().stream and now().epoch_batches % now().accumulation:  # See test_intended_differences.py.
        yield {"size": 64, "accumulation": 2}


def _lightning_needs(now):
    if now().manual:
        yield {"accumulation": 1}
        yield {"schedule": "epoch"} if now().schedule in ("plateau", "optimizer_step") else {}
    if now().best or now().resume:  # Lightning resumes exactly only after an epoch.
        yield {"save": "epoch"}
    if now().resume:
        yield {"evaluation": "epoch"} if now().evaluation != "no" else {}
    if now().stream and now().evaluation == "fraction":
        yield {"evaluation": "batches"}
    if now().averaging == "swa" and (now().length != "epochs" or now().manual or now().schedule == "plateau"):
        yield {"averaging": "ema"}
