"""A day of experiments on one `up --stay` with TLS and two invited workers, and the host's memory over 50 jobs.

    python -m benchmarks.quality.many_jobs --data FOLDER

The day has three rates for examples/train.py, three folds, and SFT followed by DPO (`staged_scripts.py`). The host
is restarted before the folds, and one worker is killed in DPO and launched again. The folder holds gsm8k_train.jsonl
and gsm8k_test.jsonl. Every process has one CPU thread, and all settings of Anabranch are its defaults.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import Any

import psutil
from safetensors.numpy import load_file

from benchmarks.common import live, machine
from benchmarks.quality.launched_job import PATIENCE_S, write_dataset

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/results/many_jobs.json"
RATES, NAMES, TINY_JOBS = ("1e-3", "3e-3", "3e-4"), ("a", "b"), 50
STAGED = ("-m", "benchmarks.quality.staged_scripts")


def command(*words: object) -> str:
    line = [sys.executable, "-m", "anabranch", *map(str, words)]
    return subprocess.run(line, check=True, capture_output=True, text=True).stdout


@contextmanager
def host(folder: Path, log: Path) -> Iterator[psutil.Process]:
    process = live.start(["anabranch", "up", "--dir", str(folder), "--stay", "--tls"], log)
    try:
        live.until(lambda: "join with" in log.read_text(), "the host is up", by=[process])
        yield psutil.Process(int(log.read_text().split(maxsplit=1)[0]))  # the watchdog's line
    finally:
        live.end([process])


def launch(work: Path, url: str, name: str, *words: object) -> Popen[bytes]:
    return live.start(["anabranch", "launch", url, "--", sys.executable, *map(str, words)], work / f"{name}.log")


def finish(*processes: Popen[bytes]) -> None:
    try:
        if any(statuses := [process.wait(PATIENCE_S) for process in processes]):
            raise RuntimeError(f"the scripts ended with {statuses}")
    finally:
        live.end(processes)


def digest(file: Path) -> str:
    """Identify tensors by their values alone, because an export may name them differently."""
    each = sorted(hashlib.sha256(tensor.tobytes()).digest() for tensor in load_file(file).values())
    return hashlib.sha256(b"".join(each)).hexdigest()[:16]


def has_merged(folder: Path, job: int, name: str) -> bool:
    if not (folder / f"jobs/{job}").exists():
        return False
    time.sleep(1)
    members = json.loads(command("status", folder, "--json")).get("members", [])
    return any(member["name"] == name and member["steps"] > 1 for member in members)


def day(work: Path) -> dict[str, Any]:
    folder, saved = work / "run", list[list[Path]]()
    with host(folder, work / "up-1.log"):
        urls = {name: command("invite", folder, "--name", name).split("'")[1] for name in NAMES}
        for rate in RATES:
            words = ROOT / "examples/train.py", "--examples", 6000, "--learning-rate", rate, "--output"
            finish(*(launch(work, urls[n], f"{n}-{rate}", *words, work / f"{n}-{rate}") for n in NAMES))
            saved.append([work / f"{name}-{rate}/model.safetensors" for name in NAMES])
    with host(folder, work / "up-2.log"):
        finish(*(launch(work, urls[n], f"{n}-folds", *STAGED, "folds", work / f"{n}-folds") for n in NAMES))
        saved += [[work / f"{name}-folds/{fold}.safetensors" for name in NAMES] for fold in range(3)]

        def tune(name: str, out: str) -> Popen[bytes]:
            return launch(work, urls[name], out, *STAGED, "sft_then_dpo", work / out, work / "data")

        a, b = tune("a", "a-tuned"), tune("b", "b-killed")
        live.until(lambda: has_merged(folder, len(saved) + 2, "b"), "b trains in DPO", PATIENCE_S, [a, b])
        os.kill(int((work / "b-killed.log").read_text().split(maxsplit=1)[0]), signal.SIGKILL)
        live.end([b])
        finish(a, tune("b", "b-again"))
        saved.append([work / f"{out}/0.safetensors" for out in ("a-tuned", "b-killed", "b-again")])
        saved.append([work / f"{out}/1.safetensors" for out in ("a-tuned", "b-again")])
    jobs = []
    for job, files in zip(json.loads(command("jobs", folder, "--json")), saved, strict=True):
        command(
            "export",
            folder / f"jobs/{job['number']}",
            out := work / f"export-{job['number']}",
            "--format=safetensors",
        )
        weights = {"export": digest(out / "model.safetensors"), "saved": [digest(file) for file in files]}
        jobs.append(
            {key: job[key] for key in ("number", "state", "seconds", "metric", "workers", "change")} | weights
        )
    return {
        "jobs": jobs,
        "each_equals_its_export": all(set(job["saved"]) == {job["export"]} for job in jobs),
        "all_differ": len({job["export"] for job in jobs}) == len(jobs),
    }


def memory(work: Path) -> dict[int, dict[str, float]]:
    """Return the resident MB of `up` and of its two servers once the script has saved a job's result."""
    folder, found = work / "memory", {}
    with host(folder, work / "up-memory.log") as process:
        servers = [one for one in process.children(recursive=True) if one.name().endswith("-server")]
        script = launch(work, str(folder), "tiny", *STAGED, "tiny_jobs", work / "tiny")
        for number in (1, 2, 10, 25, TINY_JOBS):
            live.until((work / f"tiny/{number - 1}.safetensors").exists, f"job {number}", PATIENCE_S, [script])
            parts = {"up": [process], "servers": servers}
            found[number] = {name: round(sum(p.memory_info().rss for p in ps) / 1e6) for name, ps in parts.items()}
        finish(script)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the GSM8K files")
    parser.add_argument("--keep", type=Path, help="new folder in which to keep the run and the logs")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        (work := arguments.keep or Path(folder) / "work").mkdir(parents=True)
        write_dataset(arguments.data, work / "data")
        found = {**day(work), "resident_mb_after_job": memory(work)}
    setup = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
    RESULTS.write_text(json.dumps(setup | found, indent=2) + "\n")
    sys.stdout.write(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
