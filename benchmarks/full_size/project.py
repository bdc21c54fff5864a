"""The folder in which a script runs, its command, and the score of the model that it leaves there."""

from __future__ import annotations

import shutil
from pathlib import Path

from benchmarks.common.checkout import ROOT
from benchmarks.full_size.cases import Case, Folders
from benchmarks.full_size.results import Row
from benchmarks.full_size.script import outputs

_PACKAGE = "benchmarks.full_size.script"


def write(project: Path) -> None:
    package = _PACKAGE.replace(".", "/")
    shutil.copytree(ROOT / package, project / package, ignore=shutil.ignore_patterns("__pycache__"))
    # A regular package on the path would win over a folder without this file.
    (project / package).with_name("__init__.py").touch()


def write_speeds(reports: Path, case: Case) -> list[str]:
    """Return the names of the machines."""
    names = [f"m{number}" for number in range(1, case.workers + 1)]
    reports.mkdir()
    for name, speed in zip(names, case.speeds, strict=True):
        (reports / f"{name}.speed").write_text(str(speed))
    return names


def command(case: Case, folders: Folders, reports: Path) -> list[str]:
    """Return what follows `python -m`."""
    script = "ddp" if case.method == "ddp" else case.definition.script
    stretch = 0.0 if case.method == "unpadded" else case.stretch
    words = [f"{_PACKAGE}.{script}", f"--job={case.job}", f"--epochs={case.epochs}", f"--seed={case.seed}"]
    words += [f"--stretch={stretch}", f"--reports={reports}"]
    if data := folders.data_for(case.definition):
        words.append(f"--data={data}")
    return words


def score(project: Path, case: Case, folders: Folders) -> Row:
    """Evaluate the saved model on the whole test set."""
    job = case.definition
    if not job.learns:
        return {}
    import torch  # It takes seconds to load, and only a scale model needs it.

    from benchmarks.full_size.script import recipe

    model = recipe.model_for(job).eval()
    model.load_state_dict(torch.load(project / outputs.MODEL, weights_only=True))
    _, test = recipe.data_for(job, folders.data_for(job))
    inputs, labels = test.tensors
    with torch.no_grad():
        logits = model(inputs)
    loss = recipe.loss_for(job, logits, labels).item()
    return {"loss": round(loss, 4), "accuracy": recipe.accuracy_of(logits, labels)}
