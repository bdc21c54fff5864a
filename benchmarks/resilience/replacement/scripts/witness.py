"""Stands in for a GPU's time, and tells the benchmark what each machine's script has seen."""

import json
import os
import socket
import sys
import time

SEED = int(sys.argv[1])
EXAMPLE_S = float(sys.argv[2])


def report(**fields: float) -> None:
    line = json.dumps({"at": time.time(), "machine": socket.gethostname(), **fields})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as benchmark:
        if benchmark.connect_ex(os.path.expanduser("~/../../witness")) == 0:
            benchmark.send(line.encode())


def train(examples: int, batch: int = -1) -> None:
    """Call this within the model, which a repetition does not run."""
    time.sleep(EXAMPLE_S * examples)
    report(examples=examples, batch=batch)
