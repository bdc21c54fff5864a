"""Records this release for the tests of all later ones: `make record-release FORMAT=N`.

It writes `format_N.tar.xz` with a host's folder in which a plain loop has done one job and a half with local steps,
and `format_N_lockstep.tar.xz` with half a job in lockstep. It lists them in `releases.json`. A release that keeps the
format replaces those archives.
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from anabranch._version import VERSION
from anabranch.queue.protocol.messages import SCHEMA
from tests.support.up import LOCAL_STEPS, up

HERE = Path(__file__).parent
INDEX = HERE / "releases.json"
SCRIPT = HERE / "programs/half_loop_8.py"
LOCKSTEP = ("--set", "job.method=lockstep")


def recorded():
    """Return the version, the run format and the finished job's loss of each recorded release."""
    return json.loads(INDEX.read_text())


def train(archive, rates, *settings, interrupts):
    """Launch the script at each rate on one host, and return the first job's held-out loss."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        outputs = []
        with up(folder / "run", "--stay", *settings, popen=subprocess.Popen) as host:
            command = [sys.executable, "-m", "anabranch", "launch", host.url, sys.executable, str(SCRIPT)]
            for rate in rates:
                is_whole = rate != interrupts
                if not is_whole:
                    (folder / "interrupt").touch()
                done = subprocess.run([*command, rate], cwd=folder, stdout=subprocess.PIPE, text=True, check=is_whole)
                outputs.append(done.stdout)
            assert host.end() == 0, host.log.read_text()
        if archive:
            with tarfile.open(HERE / archive, "w:xz") as stored:
                stored.add(folder / "run", "run")
    return json.loads(outputs[0].splitlines()[-1])["loss"]


def write_run_folders(number):
    """Return the held-out losses of the finished job, and of the one in lockstep if nothing interrupts it."""
    train(f"format_{number}_lockstep.tar.xz", ["0.02"], *LOCKSTEP, interrupts="0.02")
    return {
        "loss": train(f"format_{number}.tar.xz", ["0.01", "0.02"], *LOCAL_STEPS, interrupts="0.02"),
        "lockstep_loss": train(None, ["0.02"], *LOCKSTEP, interrupts=None),
    }


def main(argument):
    releases = recorded()
    newest = max((release["format"] for release in releases), default=13)
    if not argument.isdecimal() or int(argument) < newest:
        sys.exit(f"FORMAT={argument}: expected this release's run format, which is at least {newest}")
    number = int(argument)
    release = {"version": VERSION, "format": number, "schema": SCHEMA, **write_run_folders(number)}
    releases = [earlier for earlier in releases if earlier["format"] != number]
    INDEX.write_text(json.dumps([*releases, release], indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
