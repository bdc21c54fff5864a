"""The folder in which a script runs, its command, and the score of the model that it leaves there."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from benchmarks.common.checkout import ROOT
from benchmarks.common.ssh_machines import make_environment
from benchmarks.full_size import trl_job
from benchmarks.full_size.cases import Case, Folders
from benchmarks.full_size.results import Row
from benchmarks.full_size.script import outputs

_PACKAGE = "benchmarks.full_size.script"


def copy_scripts(folder: Path) -> None:
    package = _PACKAGE.replace(".", "/")
    shutil.copytree(ROOT / package, folder / package, ignore=shutil.ignore_patterns("__pycache__"))
    # A regular package on the path would win over a folder without this file.
    (folder / package).with_name("__init__.py").touch()


def write(folder: Path, case: Case, folders: Folders) -> list[str]:
    """Fill the folders `project`, `env` and `reports` within this one. Return the names of the machines."""
    packages = make_environment(folder)
    reports = folder / "reports"
    if case.definition.script == "trl":
        trl_job.write_data(folder / "project", case, folders.data)
        copy_scripts(packages)
        arguments = (case.job, case.padding, str(reports), case.compression)
        (packages / "pace.pth").write_text(f"import {_PACKAGE}.paced_trl as paced; paced.install{arguments!r}")
        _, _, program = Path(sys.executable).with_name("trl").read_text().partition("\n")
        (folder / "env/bin/trl").write_text(f"#!{folder}/env/bin/python\n{program}")
        (folder / "env/bin/trl").chmod(0o755)
    else:
        copy_scripts(folder / "project")
    names = [f"m{number}" for number in range(1, case.workers + 1)]
    reports.mkdir()
    for name, speed in zip(names, case.speeds, strict=True):
        (reports / f"{name}.speed").write_text(str(speed))
    return names


def command(case: Case, folders: Folders, reports: Path) -> list[str]:
    """Return what the user types. The ranks of DDP run the script that `trl sft` would start for each."""
    if case.definition.script == "trl":
        program = ["python", "-m", "trl.scripts.sft"] if case.method == "ddp" else ["trl", "sft"]
        return [*program, *trl_job.options(case)]
    script = "ddp" if case.method == "ddp" else case.definition.script
    words = [f"{_PACKAGE}.{script}", f"--job={case.job}", f"--epochs={case.epochs}", f"--seed={case.seed}"]
    words += [f"--stretch={case.padding}", f"--reports={reports}", f"--compression={case.compression}"]
    if data := folders.data_for(case.definition):
        words.append(f"--data={data}")
    return ["python", "-m", *words]


def score(project: Path, case: Case, folders: Folders) -> Row:
    """Evaluate the saved model on held-out data."""
    job = case.definition
    if not job.learns:
        return {}
    if job.script == "trl":
        return _score_adapter(project, case, folders)
    import torch  # It takes seconds to load, and only a job that learns needs it.

    from benchmarks.full_size.script import recipe

    model = recipe.model_for(job).eval()
    model.load_state_dict(torch.load(project / outputs.MODEL, weights_only=True))
    _, test = recipe.data_for(job, folders.data_for(job))
    inputs, labels = test.tensors
    with torch.no_grad():
        logits = model(inputs)
    loss = recipe.loss_for(job, logits, labels).item()
    return {"loss": round(loss, 4), "accuracy": recipe.accuracy_of(logits, labels)}


def _score_adapter(project: Path, case: Case, folders: Folders) -> Row:
    from benchmarks.full_size import sketches  # It loads torch.

    figures, predictions = trl_job.judge(project, case, folders.data)
    return {"loss": round(figures["held-out loss"], 4), "figures": figures, "sketch": sketches.encode(predictions)}
