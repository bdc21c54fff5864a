"""Trains one script on the GPUs of a Ray cluster. This process runs the host, and each Ray task a worker.

    python deploy/ray-launch.py --workers 4 -- python train.py --lr 3e-4

Run it on a node of the cluster, from a folder that all nodes share, with Anabranch in every node's environment.
Ray starts a worker again if its node fails. The host's files are in --dir.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

import ray

from anabranch.queue.client.url import RunUrl
from anabranch.queue.server.embedded import watchdog_command

OTHERS_S = 60.0  # for the other workers to save their files, once one has finished


@ray.remote(max_retries=3, retry_exceptions=[ChildProcessError])
def work(url: str, group: str, folder: str, command: list[str]) -> int:
    """A worker is a child process, because Ray's own processes have started before `launch` could prepare them."""
    launch = [sys.executable, "-m", "anabranch", "launch", "--label", "ray", "--group", group, "--", *command]
    environment = os.environ | {"ANABRANCH_URL": url}
    with subprocess.Popen(watchdog_command(launch), stdin=subprocess.PIPE, cwd=folder, env=environment) as worker:
        if (status := worker.wait()) in (-9, -15, 143):
            raise ChildProcessError(f"the worker was killed (status {status})")
    return status


def start_host(folder: str) -> tuple[subprocess.Popen[str], str]:
    """The watchdog ends the host if this process is killed."""
    up = [sys.executable, "-m", "anabranch", "up", "--dir", folder, "--host", "0.0.0.0", "--tls", "--stay"]
    host = subprocess.Popen(watchdog_command(up), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    for line in host.stdout:
        if line.startswith("status page:"):
            print(line, end="")
        if line.startswith("join with:"):
            url = RunUrl.parse(Path(folder, "url").read_text())
            return host, str(url.at((ray.util.get_node_ip_address(), url.hosts[0][1])))
    sys.exit(host.wait())


def outcome(tasks: list[ray.ObjectRef]) -> int:
    """Return 0 once a worker has finished, or else the status of the last failure."""
    status = 1
    while tasks and status:
        [done], tasks = ray.wait(tasks)
        try:
            status = ray.get(done)
        except ray.exceptions.RayError as error:
            print(f"a worker is lost: {error}", file=sys.stderr)
    if tasks:
        for late in ray.wait(tasks, num_returns=len(tasks), timeout=OTHERS_S)[1]:
            print("a worker has not finished in time, and is ended", file=sys.stderr)
            ray.cancel(late, force=True)
    return status


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--gpus", type=float, default=1, help="of each worker")
    parser.add_argument("--dir", default=time.strftime("runs/ray-%Y%m%d-%H%M%S"), help="name it again to continue")
    parser.add_argument("command", nargs="+")
    arguments = parser.parse_args()
    ray.init(address=os.environ.get("RAY_ADDRESS", "auto"))
    host, url = start_host(arguments.dir)
    try:
        each = work.options(num_gpus=arguments.gpus, scheduling_strategy="SPREAD")
        group = ray.get_runtime_context().get_job_id()
        return outcome([each.remote(url, group, os.getcwd(), arguments.command) for _ in range(arguments.workers)])
    finally:
        host.terminate()
        host.wait()


if __name__ == "__main__":
    sys.exit(main())
