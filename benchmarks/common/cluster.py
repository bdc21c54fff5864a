"""A real loopback cluster whose nodes can be killed or frozen and whose slots can be moved."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from operator import methodcaller
from pathlib import Path
from typing import Any, Self

import redis
from redis.crc import key_slot

from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from benchmarks.common.ports import reserved_port

NODE_TIMEOUT_MS = 1000  # after which a node counts as gone
_SLOTS = 16384
_KEYS = 100  # moved at once
_START_S = 120
_MOVE_MS = 10_000


class Node(EmbeddedServer):
    """One server of a cluster, which knows all the others from the beginning."""

    def __init__(self, directory: Path, port: int, bus: int, index: int) -> None:
        super().__init__(ServerOptions(directory, port=port, appendfsync="off"))
        self.bus, self.id = bus, f"{index + 1:040x}"
        self.known = ""  # the cluster as nodes.conf has it
        self.frozen = False

    def _config(self, directory: Path) -> str:
        if not (known := directory / "nodes.conf").exists():
            known.write_text(self.known.replace(f"@{self.bus} ", f"@{self.bus} myself,"))
        return super()._config(directory) + (
            f"cluster-enabled yes\ncluster-port {self.bus}\ncluster-node-timeout {NODE_TIMEOUT_MS}\n"
            "cluster-require-full-coverage no\ncluster-allow-replica-migration no\nrepl-diskless-sync-delay 0\n"
        )

    def ask(self, *command: Any) -> Any:
        with self._client() as client:
            return client.execute_command(*command)

    def freeze(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)
        self.frozen = True

    def thaw(self) -> None:
        if self.frozen:
            os.kill(self.pid, signal.SIGCONT)
            self.frozen = False


class Cluster:
    """A cluster with `replicas` replicas per primary. Its nodes run inside a `with` block."""

    def __init__(
        self, directory: Path, primaries: int = 3, replicas: int = 1, make: Callable[..., Node] = Node
    ) -> None:
        count = primaries * (1 + replicas)
        self.nodes = [make(directory / str(n), reserved_port(), reserved_port(), n) for n in range(count)]
        lines = []
        for number, node in enumerate(self.nodes):
            shard, place = number % primaries, f"{node.id} 127.0.0.1:{node.port}@{node.bus}"
            if number < primaries:
                first, last = shard * _SLOTS // primaries, (shard + 1) * _SLOTS // primaries - 1
                lines.append(f"{place} master - 0 0 {shard + 1} connected {first}-{last}")
            else:
                lines.append(f"{place} slave {self.nodes[shard].id} 0 0 {shard + 1} connected")
        for node in self.nodes:
            node.known = "\n".join([*lines, f"vars currentEpoch {primaries} lastVoteEpoch 0", ""])

    def url(self, run: str, *nodes: Node) -> str:
        """By way of these nodes, or all."""
        places = ",".join(f"127.0.0.1:{node.port}" for node in nodes or self.nodes)
        return f"redis://{places}/0?run={run}"

    def start(self) -> None:
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(methodcaller("start"), self.nodes))
        deadline = time.monotonic() + _START_S
        while not self.is_well():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the cluster did not form within {_START_S} s")
            time.sleep(0.01)

    def is_well(self) -> bool:
        """Every node knows that all slots are served, and replicas have their data."""
        return all(
            b"cluster_state:ok" in node.ask("CLUSTER", "INFO")
            and node.ask("INFO", "replication").get("master_link_status", "up") == "up"
            for node in self.nodes
            if node.running and not node.frozen
        )

    def owner(self, run: str, home: int = 0) -> Node | None:
        """The node that has the run, or its payloads of that home, if one has them now."""
        for node in self.nodes:
            if node.running and not node.frozen:
                with suppress(redis.RedisError):
                    node.ask("EXISTS", Keys(run).at(home))
                    return node
        return None

    def replicas(self, primary: Node) -> list[Node]:
        return [node for node in self.nodes if node.ask("INFO", "replication").get("master_port") == primary.port]

    def primaries(self) -> list[Node]:
        return [node for node in self.nodes if node.running and node.ask("ROLE")[0] in (b"master", "master")]

    def move(self, run: str) -> Node:
        """The run's slot to another primary, while everybody goes on; which one that is now."""
        slot, source = key_slot(Keys(run).state.encode()), self.owner(run)
        assert source is not None
        primaries = self.primaries()
        target = next(node for node in primaries if node is not source)
        target.ask("CLUSTER", "SETSLOT", slot, "IMPORTING", source.id)
        source.ask("CLUSTER", "SETSLOT", slot, "MIGRATING", target.id)
        while keys := source.ask("CLUSTER", "GETKEYSINSLOT", slot, _KEYS):
            source.ask("MIGRATE", "127.0.0.1", target.port, "", 0, _MOVE_MS, "KEYS", *keys)
        for node in (target, source, *primaries):
            node.ask("CLUSTER", "SETSLOT", slot, "NODE", target.id)
        return target

    def stop(self) -> None:
        for node in self.nodes:
            node.thaw()
            node.kill()
            node.stop()

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            on_failure.callback(self.stop)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
