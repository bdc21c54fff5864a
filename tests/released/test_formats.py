"""Run folders of earlier releases still open.

`format_1.tar.xz` was written by commit a6aec53, `format_2.tar.xz` by 2068a87 and `format_4.tar.xz` by 4597efd; their
servers' append-only files are compacted. Each run had two workers and several checkpoints. The first two had an
evaluator and were stopped, and the second used int4 in both directions, TLS and an invitation. The third is a job
with epochs, shared data, remembered options and evaluated checkpoints.
"""

import hashlib
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import NamedTuple

import pytest

from anabranch.checkpoints.listing import best_checkpoint
from anabranch.host.run_setup.definition import named
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.up import bring_up
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.storage.restore import restore
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.settings import load_spec
from tests.support.harness import bench
from tests.support.network.secured_runs import connected
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import run

pytestmark = pytest.mark.processes


class Release(NamedTuple):
    archive: str
    tokens: int
    parameters: int
    loss: float
    versions: list[int]
    timeline: str
    ranges: tuple[int, int, int]  # handed out, waiting, done
    weights: str  # SHA-256 of its export
    matrix: str = "orthogonal"
    evaluated_tokens: int | None = None  # where `loss` was measured, if not at the end
    overrides: tuple[str, ...] = ()  # what `up` was given besides run.toml

    @property
    def heldout(self):
        return self.evaluated_tokens or self.tokens, self.loss


RELEASES = [
    Release(
        "format_1.tar.xz",
        41_381,
        19_504,
        2.465682625770569,
        [39, 38, 38],
        "0-48f1abf2",
        (5, 4, 1),
        "5e53aa5212ff11f4fddb1aa0ddfbb82922111bcedf7282c88bcd3a7c28255304",
    ),
    Release(
        "format_2.tar.xz",
        127_520,
        45_152,
        2.303299307823181,
        [21] * 6 + [20] * 2,
        "0-ddbf3003",
        (20, 14, 6),
        "545a8ab48157235b918b04a395b876e8be728bc1ba0bf58622cde30b01bdeb92",
    ),
    Release(
        "format_4.tar.xz",
        1_031_936,
        45_152,
        0.5734129101037979,
        [17] * 5 + [16] * 3,
        "0-c5970c6a",
        (174, 443, 1009),
        "9b1a4f60f9297780251be51b51e144717c1a79620d45acceed62fcde01ccdbf7",
        "auto",
        786_052,
        ("task.options.data=text", "task.options.total_tokens=0", "data.epochs=400"),
    ),
]


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.archive)
def release(request):
    return request.param


@pytest.fixture
def folder(tmp_path_factory, release):
    place = tmp_path_factory.mktemp("released")
    with tarfile.open(Path(__file__).with_name(release.archive)) as stored:
        stored.extractall(place, filter="data")
    return place / "run"


async def test_a_checkpoint_of_it_is_restored_into_another_server(folder, release, server_factory):
    url = RunUrl.parse(f"{server_factory().url}?run=released")
    said = await restore(url, str(folder), force=False)
    assert f"{release.tokens:,} tokens" in said, said
    async with bench(str(url), None) as again:
        assert again.state.spec.merge.matrix == release.matrix
        assert again.state.tokens == release.tokens
        assert again.state.heldout[-1] == release.heldout


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["events"], " tokens lost"),
        (["replay", "decisions", "--list"], '"decision": "Merge"'),
        (["sample", "--prompt", "def "], "def "),
        (["export", "OUT", "--format", "safetensors"], "model.safetensors"),
        (["report", "--out", "OUT"], "OUT"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_every_command_reads_it(folder, release, tmp_path, words, said):
    out = tmp_path / "out.html" if "report" in words else tmp_path / "out"
    verbs = 2 if words[0] == "replay" else 1
    given = [str(out) if word == "OUT" else word for word in words]
    command = [sys.executable, "-m", "anabranch", *given[:verbs], str(folder), *given[verbs:]]
    done: subprocess.CompletedProcess = run(command, timeout=PATIENCE_S, text=True)
    assert done.returncode == 0, done.stderr
    assert said.replace("OUT", str(out)) in done.stdout + done.stderr
    if words[0] == "export":
        assert hashlib.sha256((out / "model.safetensors").read_bytes()).hexdigest() == release.weights


@pytest.mark.parametrize("with_file", [False, True])
async def test_up_goes_on_with_it(folder, release, with_file):
    spec = named(load_spec(folder / "run.toml", overrides=release.overrides), "released", "") if with_file else None
    async with bring_up(folder, spec, "released", LeadOptions(page=None)) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        state = running.synchronizer.core.state
        assert state.spec.merge.matrix == release.matrix
        shown = view(state, 0.0)
        assert (shown["tokens"], shown["parameters"], shown["heldout"][-1]) == (
            release.tokens,
            release.parameters,
            list(release.heldout),
        )
        assert [fragment.version for fragment in state.fragments] == release.versions
        assert shown["timeline"] == release.timeline, "nothing of it is thought to be lost"
        assert (shown["data"]["handed_out"], shown["data"]["waiting"], shown["data"]["done"]) == release.ranges
        assert [member["name"] for member in shown["departed"]]


@pytest.mark.parametrize("release", RELEASES[2:], ids=["format_4"], indirect=True)
async def test_a_job_keeps_its_options_best_checkpoint_and_shared_data(folder, release):
    options = Remembered(folder)
    assert (options.write_budget_gb(), options.text("payloads")) == (300, "memory")
    assert options.job()["data.epochs"] == 400
    assert best_checkpoint(folder)[2:4] == release.heldout
    async with bring_up(folder, None, "released", LeadOptions(page=None)) as running, connected(running.url) as redis:
        assert await redis.exists(Keys("released").data_manifest)
