"""The programs that measure a machine and copy its checkpoints, run here without SSH."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from anabranch.launch.ssh.connection.subprocesses import read_report, started, write
from anabranch.launch.ssh.host import host_copy
from anabranch.launch.ssh.remote import filler
from anabranch.launch.ssh.remote.host_files import PIECE_BYTES

pytestmark = pytest.mark.usefixtures("processes")

MACHINE = SimpleNamespace(
    shell=SimpleNamespace(start=lambda script: started("sh", "-c", script)),
    installation=SimpleNamespace(command=lambda module: f"exec {shlex.quote(sys.executable)} -m {module}"),
)


def checkpoint(run, number):
    folder = run / f"checkpoints/{number:08d}-0-abcd"
    folder.mkdir(parents=True)
    (folder / "theta.safetensors").write_bytes(os.urandom(PIECE_BYTES + 5))
    (folder / "momentum.safetensors").write_bytes(b"head" + bytes(2 * PIECE_BYTES))
    (folder / "manifest.json").write_text("{}")
    return folder


def contents(run):
    return {file.relative_to(run): file.read_bytes() for file in run.glob("checkpoints/*/*")}


async def test_a_copy_is_replaced_only_by_a_whole_one_even_if_the_host_prunes_meanwhile(tmp_path):
    run = tmp_path / "run"
    here = tmp_path / "here"
    here.mkdir()
    copy = host_copy.HostCopy(here)
    assert not copy.restore(here / "run")
    first = checkpoint(run, 1)
    await copy.update(MACHINE, str(run), lambda: True)
    expected = contents(run)
    shutil.rmtree(first)
    second = checkpoint(run, 2)
    answers = iter([True, True, False])
    await copy.update(MACHINE, str(run), lambda: next(answers))
    assert contents(here / "copy") == expected

    def prune():
        shutil.rmtree(second, ignore_errors=True)
        return True

    expected = contents(run)
    await copy.update(MACHINE, str(run), prune)
    assert copy.restore(here / "run")
    assert contents(here / "run") == expected
    assert len(list(here.glob("copy-*"))) == 1


async def test_a_copy_leaves_room_on_the_disk(tmp_path, monkeypatch):
    checkpoint(tmp_path / "run", 1)
    monkeypatch.setattr(host_copy, "SPARE_BYTES", 1e18)
    with pytest.raises(OSError, match="this disk has"):
        await host_copy.HostCopy(tmp_path).update(MACHINE, str(tmp_path / "run"), lambda: True)
    assert not list(tmp_path.glob("copy*"))


def measured_rate(bytes_per_s, round_trip_s, longest_s=filler.LONGEST_S):
    """Return the result and the seconds of a measurement, in which TCP doubles its window in each round trip."""
    echoes = filler.Echoes(longest_s)
    window = 14_600
    now = 0.0
    while echoes.received < filler.MAX_BYTES:
        if now + round_trip_s > echoes.end_s:
            now = echoes.end_s
            break
        now += round_trip_s
        echoes.add(now, min(window, int(bytes_per_s * round_trip_s)))
        window *= 2
    return echoes.rate(now), now


@pytest.mark.parametrize(("round_trip_s", "least_mbit"), [(0.02, 400), (0.08, 100), (0.16, 50)])
def test_a_long_round_trip_does_not_make_a_fast_link_look_slow(round_trip_s, least_mbit):
    rate, _ = measured_rate(1e9 / 8, round_trip_s)
    assert rate * 8 / 1e6 > least_mbit


@pytest.mark.parametrize(("round_trip_s", "seconds"), [(0.002, 0.5), (0.02, 0.5), (0.08, 0.96), (0.3, 2.0)])
def test_a_slow_link_is_not_overrated_and_only_a_distant_one_is_measured_for_longer(round_trip_s, seconds):
    rate, duration_s = measured_rate(5e6 / 8, round_trip_s)
    assert rate == pytest.approx(5e6 / 8, rel=0.25)
    assert duration_s == pytest.approx(seconds)


def test_a_measurement_in_a_hurry_is_short_on_any_link():
    _, duration_s = measured_rate(1e9 / 8, 0.16, filler.SHORTEST_S)
    assert duration_s == filler.SHORTEST_S


async def test_the_listener_sends_filler_only_for_its_token_and_ends_with_its_input():
    async with MACHINE.shell.start(MACHINE.installation.command(filler.__name__)) as process:
        write(process, json.dumps({"token": "right"}).encode() + b"\n")
        port = (await read_report(process, "port"))["port"]
        for token in ("wrong", "right"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                writer.write(f"{token} gpu2\n".encode())
                assert bool(await reader.read(1)) == (token == "right")
        assert await read_report(process, "measuring") == {"measuring": "gpu2"}
        process.stdin.close()
        assert await process.wait() == 0
