"""The status page gets the scalars of the script's TensorBoard files, and keeps its port."""

import math
import socket

import pytest
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.record_writer import RecordWriter

from anabranch.launch.ssh.display import page_port
from anabranch.launch.ssh.display.script_curves import CurveReader
from anabranch.queue.protocol.host import CURVE_POINTS, CURVES_ANNOUNCED

NAME = "events.out.tfevents.1.gpu1"


def write(path, steps):
    """`steps` has the values of each step's summary."""
    writer = RecordWriter(str(path))
    writer.write(Event(file_version="brain.Event:2").SerializeToString())
    for step, values in steps.items():
        writer.write(Event(step=step, summary={"value": values}).SerializeToString())
    writer.close()
    return path.read_bytes()


def losses(steps, value=None):
    return {step: [{"tag": "loss", "simple_value": value or step}] for step in steps}


def points(reader, *names):
    reader.read(names or [NAME, "metrics.csv"])
    return {curve.tag: curve.points for curve in reader.curves.shown}


def test_a_file_that_grows_byte_by_byte_gives_each_point_once(tmp_path):
    data = write(tmp_path / "whole", losses(range(3)))
    reader = CurveReader(tmp_path, pytest.fail)
    for length in range(len(data) + 1):
        assert len(points(reader).get("loss", ())) < 3
        (tmp_path / NAME).write_bytes(data[:length])
    assert points(reader) == {"loss": [(0, 0), (1, 1), (2, 2)]}


def test_only_finite_scalars_are_read(tmp_path):
    values = [
        {"tag": "new style", "tensor": {"float_val": [0.5]}},
        {"tag": "diverged", "simple_value": math.nan},
        {"tag": "text", "tensor": {"string_val": [b"private"]}},
        {"tag": "vector", "tensor": {"float_val": [1, 2], "tensor_shape": {"dim": [{"size": 2}]}}},
    ]
    picture = [{"tag": "sample", "image": {"encoded_image_string": bytes(70_000)}}]
    write(tmp_path / NAME, {1: values, 2: picture, 3: values})
    assert points(CurveReader(tmp_path, pytest.fail)) == {"new style": [(1, 0.5), (3, 0.5)]}


def test_the_trainers_losses_precede_its_timings(tmp_path):
    wanted = ["eval/loss", "train/loss", "eval/accuracy", "train/epoch", "eval/runtime", "eval/steps_per_second"]
    values = [{"tag": tag, "simple_value": 1} for tag in sorted(wanted)]
    write(tmp_path / NAME, {1: values, 2: values})
    assert list(points(CurveReader(tmp_path, pytest.fail))) == wanted


def test_a_long_curve_keeps_its_ends_and_the_losses_come_first(tmp_path):
    others = [{"tag": f"gradient {layer}", "simple_value": 1} for layer in range(CURVES_ANNOUNCED + 4)]
    write(tmp_path / NAME, losses(range(1000)) | {1000: others, 1001: others})
    reader = CurveReader(tmp_path, pytest.fail)
    curve = points(reader)["loss"]
    assert (curve[0], curve[-1], reader.curves.omitted) == ((0, 0), (999, 999), 5)
    assert CURVE_POINTS / 2 <= len(curve) <= CURVE_POINTS


def test_a_damaged_file_is_named_once_and_a_later_one_continues_its_curve(tmp_path):
    (tmp_path / NAME).write_bytes(write(tmp_path / NAME, losses([1, 2])) + bytes(40))
    later = NAME.replace("1", "2")
    write(tmp_path / later, losses([2, 3], 7))
    said = []
    reader = CurveReader(tmp_path, said.append)
    for _ in range(2):
        assert points(reader, later, NAME) == {"loss": [(1, 1), (2, 7), (3, 7)]}
    [message] = said
    assert f"{NAME}: it is damaged at byte" in message


def test_the_pages_port_is_used_again_unless_another_program_listens_there(tmp_path):
    assert page_port.recall(tmp_path) == 0
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", 0))  # This keeps the port from other tests.
        page_port.remember(tmp_path, other.getsockname()[1])
        assert page_port.recall(tmp_path) == other.getsockname()[1]
        other.listen()
        assert page_port.recall(tmp_path) == 0
