"""What a dataset outside the project costs `launch --on`: the bytes on the uplink, and the time of a second launch.

A laptop and three SSH machines are network namespaces with links of 1 Gbit/s. Only the laptop sees the dataset.
Half of its files are pictures of random bytes, and half are labels. Needs root, iproute2 and OpenSSH.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.common import ssh_machines
from benchmarks.common.checkout import ROOT
from benchmarks.common.hosts import linked_hosts, traffic

MACHINES = 3
FILES_PER_FOLDER = 1000
LABEL = b"0 0.5 0.5 0.25 0.25\n"

#: The scripts wait for each other, so that the job does not end before the last machine has its data.
SCRIPT = f"""\
import json, os, sys, time, torch
job = json.load(open(sys.argv[1]))
assert sum(len(files) for _, _, files in os.walk(job["data"])) == job["files"]
meeting = bytes.fromhex(job["meeting"])
os.mkdir(meeting + b"/%d" % os.getpid())
while len(os.listdir(meeting)) < {MACHINES}:
    time.sleep(0.1)
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for batch in torch.utils.data.DataLoader(torch.randn(160, 4), 16):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), "model.pt")
"""


@contextmanager
def _network(folder: Path) -> Iterator[ssh_machines.Network]:
    with ExitStack() as stack:
        _, laptop, *others = stack.enter_context(linked_hosts(ssh_machines.FAST_LINK, MACHINES + 1))
        servers: list[subprocess.Popen[bytes]] = []
        stack.callback(ssh_machines.end_processes, [laptop, *others], servers)
        network = ssh_machines.Network(
            folder, laptop, {f"m{number}": one for number, one in enumerate(others, start=1)}
        )
        ssh_machines.set_up_laptop(network)
        (folder / "laptop").mkdir()
        for name in network.machines:
            servers.append(ssh_machines.boot(network, name))
            hiding = ["mount", "-t", "tmpfs", "tmpfs", str(folder / "laptop")]
            subprocess.run(["nsenter", "--mount", f"--target={servers[-1].pid}", *hiding], check=True)
        yield network


def _write_dataset(folder: Path, files: int, size: int) -> None:
    picture_bytes = 2 * size // files - len(LABEL)
    for number in range(0, files, 2):
        part = folder / f"{number // FILES_PER_FOLDER:03}"
        part.mkdir(parents=True, exist_ok=True)
        (part / f"{number:07}.jpg").write_bytes(os.urandom(picture_bytes))
        (part / f"{number:07}.txt").write_bytes(LABEL)


def _launch(network: ssh_machines.Network, data: Path, files: int) -> tuple[float, int]:
    """Return the seconds of the whole command, and the bytes that have left the laptop."""
    project = data.with_name(f"{data.name}-project")
    project.mkdir(exist_ok=True)
    (project / "train.py").write_text(SCRIPT)
    meeting = os.fsencode(tempfile.mkdtemp(dir=network.folder)).hex()  # As a path, it would be proposed.
    (project / "job.json").write_text(json.dumps({"data": str(data), "files": files, "meeting": meeting}))
    options = ["--on", ",".join(network.machines), "--python", str(network.python), "--host-on", "local", "--trust"]
    variables = [f"XDG_STATE_HOME={network.folder}/state", f"PYTHONPATH={ROOT}"]
    launcher = [*network.on_laptop, *variables, sys.executable, "-m", "anabranch", "launch"]
    sent, _ = traffic(network.laptop)
    began = time.monotonic()
    subprocess.run(
        [*launcher, *options, "--", "python", "train.py", "job.json"], cwd=project, check=True, timeout=900
    )
    return time.monotonic() - began, traffic(network.laptop)[0] - sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--bytes", type=float, default=2e9)
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, _network(Path(folder)) as network:
        small = Path(folder, "laptop/small")
        large = Path(folder, "laptop/large")
        _write_dataset(small, 2, 100)
        _write_dataset(large, arguments.files, int(arguments.bytes))
        _launch(network, small, 2)  # This installs Anabranch.
        first_s, first_bytes = _launch(network, large, arguments.files)
        os.sync()
        pairs = [
            (_launch(network, large, arguments.files), _launch(network, small, 2)) for _ in range(arguments.repeats)
        ]
    lines = [f"first launch: {first_s:.0f} s, and {first_bytes / arguments.bytes:.3f} times the data on the uplink"]
    for (seconds, sent), (small_s, small_sent) in pairs:
        lines.append(f"again: {seconds:.1f} s, {sent:,} bytes; with two files: {small_s:.1f} s, {small_sent:,} bytes")
    added_s = statistics.median(with_data[0] - without[0] for with_data, without in pairs)
    sys.stdout.write("\n".join([*lines, f"the data adds {added_s:.1f} s\n"]))


if __name__ == "__main__":
    main()
