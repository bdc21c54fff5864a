"""Compares payload throughput through the WebSocket tunnel with direct TLS, alternating within one run.

`python -m benchmarks.speed.tunnel_speed --link 1gbit` uses two network namespaces, which needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import uvloop

from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from benchmarks.common import live
from benchmarks.common.hosts import Host, linked_hosts
from benchmarks.common.rows import Row, in_turns, line, ratio

REPEATS = 9


async def _round_trip(blobs: RedisBlobs, data: memoryview) -> None:
    claim = await blobs.put("worker", data, "fp32", 600.0)
    await blobs.get(claim, data.nbytes)
    await blobs.delete(claim)


def measure(folder: Path, mebibytes: int) -> Row:
    """Upload and download a payload by both routes to the payload server of the run in `folder`."""
    url, page, payloads = ((folder / name).read_text().strip() for name in ("url", "page-port", "payloads-port"))
    direct, data = RunUrl.parse(url), memoryview(os.urandom(mebibytes << 20))
    routes = {"direct": direct, "tunnel": direct.published(f"http://{direct.hosts[0][0]}:{page}", direct.cert)}
    clients = {name: connect(route.beside(payloads), name=name) for name, route in routes.items()}
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:

        def once(blobs: RedisBlobs) -> None:
            runner.run(_round_trip(blobs, data))

        ways = {name: partial(once, RedisBlobs(redis, Keys(direct.run))) for name, redis in clients.items()}
        speeds = {name: 16e-6 * data.nbytes / taken for name, taken in in_turns(ways, REPEATS).items()}
        for redis in clients.values():
            runner.run(redis.aclose())
    measured = f"{speeds['tunnel']:,.0f} of {speeds['direct']:,.0f} Mbit/s"
    return ratio("tunnel", speeds["tunnel"] / speeds["direct"], "direct TLS", measured, least=0.7)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--link", help="link rate, such as 1gbit; default: loopback")
    parser.add_argument("--mib", type=int, default=32, help="payload size")
    parser.add_argument("--client-of", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.client_of:
        sys.stdout.write(line(measure(options.client_of, options.mib)) + "\n")
        return
    with ExitStack() as stack:
        host, worker = stack.enter_context(linked_hosts(options.link)) if options.link else (Host(), Host())
        flags = f"--tls --host {host.address} --page-host {host.address} --public-url http://{host.address}"
        run = stack.enter_context(live.run_with({}, *flags.split(), prefix=host.prefix))
        client = ["benchmarks.speed.tunnel_speed", f"--client-of={run.directory / 'run'}", f"--mib={options.mib}"]
        subprocess.run(
            [*worker.prefix, sys.executable, "-m", *client], check=True, env=os.environ | {"no_proxy": "*"}
        )


if __name__ == "__main__":
    main()
