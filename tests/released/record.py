"""Records this release for the tests of all later ones: `make record-release FORMAT=N`.

It writes `offered_N.json` with whatever the release offers anew, and `format_N.tar.xz` with a host's folder in which
a plain loop has done one job and a half. `releases.json` lists them. A release that keeps the format replaces both.
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from anabranch._version import VERSION
from anabranch.queue.protocol.messages import SCHEMA
from scripts.reference import API
from tests.support import offers
from tests.support.up import up

HERE = Path(__file__).parent
INDEX = HERE / "releases.json"
SCRIPT = HERE / "programs/half_loop_8.py"


def recorded():
    """Return the version, the run format and the finished job's loss of each recorded release."""
    return json.loads(INDEX.read_text())


def write_offers(number):
    paths = [f"anabranch.{name}" for names in API.values() for name in names]
    today = offers.without_imports() | {"api": offers.api(paths)}
    target = HERE / f"offered_{number}.json"
    for file in set(HERE.glob("offered_*.json")) - {target}:
        for section, entries in json.loads(file.read_text()).items():
            if section in today:
                today[section] = {key: entry for key, entry in today[section].items() if entries.get(key) != entry}
    target.write_text(json.dumps(today, indent=1, sort_keys=True) + "\n")


def write_run_folder(number):
    """Return the held-out loss of the finished job."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        with up(folder / "run", "--stay", popen=subprocess.Popen) as host:
            command = [sys.executable, "-m", "anabranch", "launch", host.url, sys.executable, str(SCRIPT)]
            finished = subprocess.run([*command, "0.01"], cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
            (folder / "interrupt").touch()
            subprocess.run([*command, "0.02"], cwd=folder, stdout=subprocess.DEVNULL, check=False)
            assert host.end() == 0, host.log.read_text()
        with tarfile.open(HERE / f"format_{number}.tar.xz", "w:xz") as archive:
            archive.add(folder / "run", "run")
    return json.loads(finished.stdout.splitlines()[-1])["loss"]


def main(argument):
    releases = recorded()
    newest = max((release["format"] for release in releases), default=13)
    if not argument.isdecimal() or int(argument) < newest:
        sys.exit(f"FORMAT={argument}: expected this release's run format, which is at least {newest}")
    number = int(argument)
    write_offers(number)
    release = {"version": VERSION, "format": number, "schema": SCHEMA, "loss": write_run_folder(number)}
    releases = [earlier for earlier in releases if earlier["format"] != number]
    INDEX.write_text(json.dumps([*releases, release], indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
