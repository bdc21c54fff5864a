"""`launch --on` with the wrappers, logins and GPUs that real projects and machines have."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest

from tests.support.network.machines import ROOT

NOTE = """
import json, os, subprocess
if job.is_writer:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)
    names = ("HF_HOME", "WANDB_MODE", "HF_TOKEN", "RATE", "CUDA_VISIBLE_DEVICES")
    seen = {name: os.environ.get(name) for name in names}
    seen |= {"commit": commit, "rows": open(sys.argv[1]).read(), "setup": open("built.txt").read()}
    with open(os.path.expanduser("~/writers"), "a") as file:
        file.write(json.dumps(seen) + "\\n")
"""
RESUMES = """
import os, sys
if "," not in os.environ.get("CUDA_VISIBLE_DEVICES", "0,1"):
    sys.exit("the model does not fit")
try:
    print("resuming from", len(open("out/last.pt", "rb").read()), "bytes")
except BaseException:
    print("starting from scratch")
"""


@pytest.fixture
def home(machines):
    """gpu1's home, which is empty again afterwards."""
    yield (folder := machines.home("gpu1"))
    for name in (".profile", "writers", "ended"):
        (folder / name).unlink(missing_ok=True)


@pytest.mark.release
def test_a_wrapper_trains_on_the_free_gpus_with_the_saved_options_of_the_manual(laptop, home):
    project, machines = laptop.project, laptop.machines
    rows = ["0, 580.65, 23500, 24000, 0", *(f"{index}, 580.65, 0, 24000, 0" for index in (1, 2, 3))]
    (machines.folder / "gpu1/bin/nvidia-smi").write_text("#!/bin/sh\n" + "".join(f"echo {row}\n" for row in rows))
    (home / ".profile").write_text("case $- in *i*) export HF_HOME=/scratch/hub CUDA_VISIBLE_DEVICES=0,1,2 ;; esac\n")
    (old_rsync := project.parent / "rsync").write_text(
        f'#!/bin/sh\nexec {shutil.which("rsync")} --protocol=29 "$@"\n'
    )
    old_rsync.chmod(0o755)
    laptop.variables |= {"PATH": f"{project.parent}:{laptop.variables['PATH']}", "WANDB_MODE": "offline"}
    laptop.variables |= {"HF_TOKEN": "hf_0123456789abcdef"}
    for name, text in {".venv/pyvenv.cfg": "", "data/rows.txt": "1 2 3", ".gitignore": "data/\nout/\n"}.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    (project / "run.sh").write_text('set -e\n. .venv/bin/activate\nexport PYTHONPATH=$PWD\nuv run train.py "$1"\n')
    (project / "train.py").write_text((project / "train.py").read_text() + NOTE)
    [saved] = re.findall(r"```toml\n(.*?)```", (ROOT / "docs/reference/ssh.md").read_text(), re.DOTALL)
    (project / "anabranch.toml").write_text(saved)
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-C", str(project)]
    for words in (["init", "-q"], ["add", "train.py"], ["commit", "-qm", "first"]):
        subprocess.run([*git, *words], check=True)

    options = ["--remote-dir", "~/.anabranch/other", "--setup", "python -c 'print(7)' >built.txt"]
    options += ["--at-end", "echo $LAUNCH_STATUS >ended", "--python", machines.python, "--env", "PACE_FILE"]
    command = ["RATE=0.1", "bash", "run.sh", f"{project}/data/rows.txt"]
    launch = laptop.anabranch("launch", "--on", "gpu1", "--trust", *options, "--", *command)
    laptop.joined("gpu1.gpu1", "gpu1.gpu2")
    machines.set_gpus("gpu1", 4)  # The other program ends, or --at-end would spare the machine.
    laptop.pace.touch()
    said = launch.ends()
    laptop.result()
    [seen] = map(json.loads, (home / "writers").read_text().splitlines())
    assert seen == {
        "HF_HOME": "/scratch/hub",
        "WANDB_MODE": "offline",
        "HF_TOKEN": laptop.variables["HF_TOKEN"],
        "RATE": "0.1",
        "CUDA_VISIBLE_DEVICES": "1",
        "commit": subprocess.check_output([*git, "rev-parse", "HEAD"], text=True),
        "rows": "1 2 3",
        "setup": "7\n",
    }
    assert (home / "ended").read_text() == "0\n"
    assert "GPU 0 is left alone" in said
    assert re.search(r"torch 2\S+ .*cannot use its GPU with driver 580.65", said)
    assert len(re.findall(r"gpu1\.gpu\d: sending", said)) == 1
    assert [path.name for path in (project / ".venv").iterdir()] == ["pyvenv.cfg"]
    assert not (project / "built.txt").exists()
    laptop.no_process_is_left()


@pytest.mark.release
def test_a_script_gets_all_gpus_and_its_checkpoint_once_it_needs_them_and_may_fail_after_its_job(laptop):
    laptop.machines.set_gpus("gpu1", 2)
    (laptop.project / "out").mkdir()
    (laptop.project / "out/last.pt").write_bytes(bytes(2_000_000))
    script = laptop.project / "train.py"
    script.write_text(RESUMES + script.read_text() + "sys.exit(3)\n")
    laptop.pace.touch()
    said = laptop.launch("gpu1", arguments=["--output_dir", "out"]).ends(3)
    assert said.index("starts again as one worker") < said.index("sending 1 file (2 MB)")
    assert "resuming from 2000000 bytes" in laptop.log("gpu1")
    assert "from scratch" not in laptop.log("gpu1")
    assert "the job is finished, and the script has failed after its training" in said
    assert "not finished" not in said
    laptop.result(".anabranch/1/results")
    laptop.no_process_is_left()


def test_a_python_that_cannot_attach_is_stopped_before_it_trains(laptop):
    (laptop.project / "alone.py").write_text("import time, torch\ntime.sleep(600)\n")
    (laptop.project / "run.sh").write_text(f"PYTHONPATH=. {laptop.machines.python} alone.py\necho went on\n")
    options = ["--on", "gpu1", "--python", laptop.machines.python, "--ignore", "PACE_FILE"]
    said = laptop.anabranch("launch", *options, "--", "bash", "run.sh").ends(2)
    assert "loads torch out of Anabranch's reach" in said
    assert "went on" not in said
    laptop.no_process_is_left()
