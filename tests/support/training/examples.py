"""Runs the programs in examples/."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from anabranch.spec import RunSpec
from tests.support.harness import make_spec
from tests.support.wait import PATIENCE_S
from tests.support.zygote import Forked

EXAMPLES = Path(__file__).parents[3] / "examples"
NANO = "custom_task:NanoTask"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "--tee", "3")


def spec_of(run: str, task: str = NANO, **sections: Any) -> RunSpec:
    """Nobody here dies: whatever else the machine does, nobody is to be thought dead while torch begins."""
    return make_spec(run, task={"name": task, "options": {}}, workers={"heartbeat_s": 5.0}, **sections)


@contextmanager
def in_process(name: str) -> Iterator[Any]:
    """An example as a module."""
    sys.path.insert(0, str(EXAMPLES))
    try:
        yield import_module(name)
    finally:
        sys.path.remove(str(EXAMPLES))


@contextmanager
def example(*command: str) -> Iterator[subprocess.Popen[str]]:
    """An example as a process of its own; killed at the end of the block if it still runs."""
    path = os.pathsep.join(map(str, (EXAMPLES.parent, EXAMPLES)))
    child = Forked(
        [sys.executable, *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": path},
    )
    try:
        yield child
    finally:
        if child.poll() is None:
            child.kill()
        child.communicate()


async def output(child: subprocess.Popen[Any], timeout_s: float = PATIENCE_S) -> str:
    """What it said, once it has ended well."""
    said = await asyncio.to_thread(child.communicate, timeout=timeout_s)
    text: str = said[0] if isinstance(said[0], str) else said[0].decode()
    assert child.returncode == 0, text
    return text
