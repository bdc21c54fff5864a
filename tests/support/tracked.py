"""`python -m tests.support.tracked KIND`: write losses into a tracker in the working directory, with a resume
between, and print what it has then. A process of its own: trackers change the one they run in."""

from __future__ import annotations

import json
import struct
import sys
import time
from importlib import import_module
from pathlib import Path
from typing import Any

from anabranch.orchestrator.reporting.trackers import SINKS

Points = list[tuple[int, float]]  # tokens, loss
NAME = "loss/heldout"


def tensorboard() -> Points:
    """Event files are records of length, checksum, event, checksum."""
    pb2: Any = import_module("tensorboardX.proto.event_pb2")

    found: Points = []
    for path in sorted(Path("here").rglob("events.*")):
        data, at = path.read_bytes(), 0
        while at < len(data):
            (size,) = struct.unpack_from("<Q", data, at)
            event = pb2.Event.FromString(data[at + 12 : at + 12 + size])
            found += [(event.step, value.simple_value) for value in event.summary.value if value.tag == NAME]
            at += 12 + size + 4
    return sorted(found)


def wandb() -> Points:
    """An offline file is a header of 7 bytes, then records of checksum, length, type, record: a LevelDB log."""
    pb2: Any = import_module("wandb.proto.wandb_internal_pb2")
    found: Points = []
    for path in sorted(Path("wandb").glob("offline-*/*.wandb")):
        data, at = path.read_bytes(), 7
        assert len(data) < 32 * 1024, "one block"
        while at < len(data):
            size, _ = struct.unpack_from("<HB", data, at + 4)
            items = pb2.Record.FromString(data[at + 7 : at + 7 + size]).history.item
            row = {"/".join(item.nested_key) or item.key: json.loads(item.value_json) for item in items}
            found += [(row["tokens"], row[NAME])] if NAME in row else []
            at += 7 + size
    return sorted(found)


def trackio() -> Points:
    trackio: Any = import_module("trackio")
    return [(row["step"], row[NAME]) for row in trackio.SQLiteStorage.get_logs("here", "mine-17")]


def mlflow() -> Points:
    from mlflow import MlflowClient

    client: Any = MlflowClient()
    [run] = client.search_runs([client.get_experiment_by_name("here").experiment_id])
    return [(metric.step, metric.value) for metric in client.get_metric_history(run.info.run_id, NAME)]


READ = {"tensorboard": tensorboard, "wandb": wandb, "trackio": trackio, "mlflow": mlflow}


if __name__ == "__main__":
    kind = sys.argv[1]
    for points in ([(100, 3.5), (200, 3.0)], [(300, 2.5)]):
        sink = SINKS[kind]("here", "mine", "mine-17")
        for tokens, loss in points:
            sink.log(tokens, {NAME: loss})
        sink.close()
        time.sleep(1.0)  # wandb names the folder of an offline run by the second in which it begins
    sys.stderr.write("\n" + json.dumps(READ[kind]()))
