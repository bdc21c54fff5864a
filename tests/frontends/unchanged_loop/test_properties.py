"""Random loops meet random schedules of late, slow and lost workers. Each ends as alone, or says a true reason.

Most run on a device with autograd's own thread, little spare memory, and overflows that differ between the workers.
`ANABRANCH_LOOP_SEEDS=100-200` tries other seeds.
"""

import json
import random
import signal
from typing import NamedTuple

import pytest
import torch

from tests.frontends.unchanged_loop.conftest import seeds
from tests.support.training import mixed_loop

pytestmark = pytest.mark.long

PATTERNS = [
    "accumulation",
    "two_optimizers",
    "average",
    "best_by_validation",
    "best_by_training_loss",
    "checkpoints",
    "early_stopping",
    "folds",
    "scaler",
    "cycle",
    "class_weights",
    "offset",
    "eval_mode",
    "caught_error",
]
SCHEDULES = ["on time", "late", "slow", "b dies", "a dies", "replaced"]
#: A file may be this many epochs away from its counterpart alone, since a dead worker takes its last steps along.
TOLERANCE_EPOCHS = 0.7


class Scenario(NamedTuple):
    patterns: tuple[str, ...]
    schedule: str
    loss: str = "mean"
    epoch: int = 2  # at which the schedule's event happens

    def __str__(self):
        return f"{'+'.join(self.patterns)}, {self.schedule} at {self.epoch}, {self.loss or 'no loss'}"

    def events(self):
        """Return what each machine awaits or does at which moment. "a" always joins first."""
        moment = f"fold 0 epoch {self.epoch}"
        if self.schedule in ("late", "replaced"):
            dies = ["die"] if self.schedule == "replaced" else []
            return {moment: ["b has joined", *dies]}, {"starts": [f"a {moment}"]}
        a = {"has joined": ["b has joined"]}
        b = {"starts": ["a has joined"], "slowness": 4 if self.schedule == "slow" else 1}
        if self.schedule.endswith("dies"):
            {"a": a, "b": b}[self.schedule[0]][moment] = ["die"]
        return a, b


def drawn(seed):
    draw = random.Random(seed)
    patterns = {pattern for pattern in PATTERNS if draw.random() < 0.3}
    if seed == 3 or seed >= len(SCHEDULES):  # The device is slow, so CI has only one such loop.
        patterns.add("on_device")
    if "caught_error" in patterns:  # The scaler would refuse its next step, also alone.
        patterns.discard("scaler")
    if "best_by_training_loss" in patterns:  # The script would leave no trace of its last epoch.
        patterns.discard("early_stopping")
    return Scenario(
        tuple(sorted(patterns)), SCHEDULES[seed % len(SCHEDULES)], draw.choice(["mean", ""]), draw.randint(1, 3)
    )


def differences(folder, reference, output):
    """Compare the files of a worker that has exited with 0 with those of the script alone."""
    for path in sorted(reference.glob("*.pt")):
        if not (folder / path.name).exists():
            if path.name not in output:
                yield f"{path.name} is missing without a word"
            continue
        theirs = torch.load(path)
        ours = torch.load(folder / path.name)
        epochs = ours["odometer"].item() - theirs["odometer"].item()
        if "training_loss" in path.name and epochs < 0:  # A change of the slices may cost its last save.
            epochs = min(0, epochs + 1)
        if abs(epochs) > TOLERANCE_EPOCHS:
            yield f"{path.name} is {epochs:+.1f} epochs away"
        shares = [weights["tilt"].item() / weights["odometer"].item() for weights in (ours, theirs)]
        if theirs["odometer"] > 3 and shares[0] != pytest.approx(shares[1], rel=0.15):
            yield f"the rare class has the share {shares[0]:.2f} in {path.name}, and {shares[1]:.2f} alone"
    for ours, theirs in zip(report_in(folder), report_in(reference), strict=True):
        if ours["error"] > 1.3 * theirs["error"]:
            yield f"the error is {ours['error']:.3f}, and {theirs['error']:.3f} alone"
        if ours["scored"] != theirs["scored"]:
            yield f"it has scored {ours['scored']} rows"


def report_in(folder):
    return json.loads((folder / "report.json").read_text())


def true_reasons(scenario, name):
    """Return the reasons for which this worker may end without a result."""
    patterns = set(scenario.patterns)
    reasons = []
    if "best_by_training_loss" in patterns and scenario.loss:
        reasons.append("this worker's slices have grown")
    if "best_by_training_loss" in patterns:
        reasons.append("only the lead worker has the right checkpoint")
    if name == "b" and scenario.schedule in ("late", "slow"):  # The other worker has the result.
        reasons += ["the job continues", "the lead worker has ended the job", "comes too late"]
    return reasons


def follow_epochs(machines, name):
    """Limit the time of each epoch. All epochs of two folds on the simulated device take minutes on busy cores."""

    def reached():
        return set(machines.folder.glob("* fold * epoch *"))

    while not machines.has_ended(name):
        before = reached()
        machines.until(lambda before=before: machines.has_ended(name) or reached() > before, "an epoch has ended")


def check(machines, scenario):
    events = dict(zip("ab", scenario.events(), strict=True))
    for name in ("alone", "a", "b"):
        (machines.folder / name).mkdir()
        (machines.folder / f"{name}.events").write_text(json.dumps(events.get(name, {"slowness": 0})))
        variables = {"MARKS": str(machines.folder)}
        arguments = [mixed_loop.__file__, *scenario.patterns]
        machines.run(name, arguments, scenario.loss, variables, folder=machines.folder / name)
    machines.ends("alone")
    finished = []
    for name in "ab":
        follow_epochs(machines, name)
        status = machines.status(name)
        output = machines.log(name)
        if ["die"] in [actions[-1:] for actions in events[name].values() if isinstance(actions, list)]:
            assert status == -signal.SIGKILL, machines.logs()
        elif status:
            assert any(reason in output for reason in true_reasons(scenario, name)), machines.logs()
        else:
            found = list(differences(machines.folder / name, machines.folder / "alone", output))
            assert not found, f"{name}: {found}\n{machines.logs()}"
            finished.append(report_in(machines.folder / name)[-1]["weights"])
    assert len(set(finished)) <= 1, machines.logs()


@pytest.mark.parametrize("seed", seeds(in_ci=4, in_release=36))
def test_a_random_loop_ends_as_alone_or_says_why(machines, seed):
    check(machines, drawn(seed))


@pytest.mark.parametrize(
    "scenario",
    [
        Scenario(("class_weights", "offset", "eval_mode", "caught_error"), "on time"),
        Scenario(("early_stopping", "checkpoints", "best_by_validation"), "replaced", "", 4),
        *(
            pytest.param(scenario, marks=pytest.mark.release)
            for scenario in [
                Scenario(("best_by_training_loss",), "b dies"),
                Scenario(("early_stopping",), "replaced", "", 3),
                Scenario(("two_optimizers", "accumulation"), "on time", ""),
                Scenario(("accumulation", "cycle", "folds"), "late", "mean"),
                Scenario(("accumulation", "best_by_training_loss", "eval_mode", "folds"), "on time", ""),
                Scenario(("cycle",), "late"),
                Scenario(("two_optimizers", "checkpoints", "folds"), "late"),
            ]
        ),
    ],
    ids=str,
)
def test_a_loop_that_once_went_wrong_ends_as_alone_or_says_why(machines, scenario):
    check(machines, scenario)
