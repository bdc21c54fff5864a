"""`anabranch up`: what it prints, what it leaves in its directory, and that it continues."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from typer.testing import CliRunner

from anabranch.admin import operate
from anabranch.cli import app
from anabranch.errors import ServerError, UsageError
from anabranch.host import up as leading
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.host.up import bring_up, reachable_url
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.queue.client.url import RunUrl
from anabranch.queue.server import aof
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common.ports import reserved_port
from tests.support.checkpoints import complete_checkpoints
from tests.support.faults.lives import at_work, stored_run
from tests.support.harness import make_spec, process
from tests.support.network.relay import Relay
from tests.support.up import Running, up
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync
from tests.support.zygote import run


class Stage:
    """What `lead` starts beside the synchronizer, and what each is given."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.given: dict[str, Any] = {}
        for name in ("report", "send_alerts", "fill"):
            monkeypatch.setattr(leading, name, self.task(name))
        monkeypatch.setattr(leading, "Synchronizer", self.synchronizer)
        monkeypatch.setattr(leading, "serve_page", self.page)
        monkeypatch.setattr(leading, "current_status", lambda synchronizer: f"picture of {synchronizer.name}")
        self.ending = asyncio.Event()

    def task(self, name: str) -> Any:
        async def work(*given: Any) -> None:
            options, (shown, *leaders) = (
                [one for one in given if isinstance(one, str) is text] for text in (True, False)
            )
            self.given[" ".join([name, *options])] = shown()
            for one in leaders:
                self.given["leader's"] = (one.func, *one.args)
            await asyncio.Event().wait()

        return work

    def synchronizer(self, *given: Any, **named: Any) -> Any:
        def end(drain_s: float) -> None:
            self.given["drain"] = drain_s
            self.ending.set()

        self.given["synchronizer"] = (*given, named["directory"])
        return SimpleNamespace(name="mine", run=self.ending.wait, end=end)

    @asynccontextmanager
    async def page(self, synchronizer: Any, options: PageOptions) -> AsyncIterator[str]:
        self.given["page"] = options
        yield "http://127.0.0.1:4711/"


async def test_whoever_leads_also_shows_reports_and_alerts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stage, url, spec = Stage(monkeypatch), RunUrl.parse("redis://127.0.0.1:0/0?run=mine"), make_spec("mine")
    monkeypatch.setattr(leading, "parse_sink", lambda text: text.split(":"))
    folder, receiver = RunDirectory(tmp_path), "https://example.org/hook"
    options = LeadOptions(PageOptions(names=("a",)), drain_s=7.0, alert_url=receiver, sinks=("wandb:x", "trackio:y"))
    async with leading.lead(url, spec, folder, options) as led:
        await wait_until(lambda: len(stage.given) == 7, "all of it was started")
        assert (led.url, led.page) == (url, "http://127.0.0.1:4711/")
    token = (tmp_path / "token").read_text().strip()
    shown = ("report", f"send_alerts {receiver}", "fill wandb x", "fill trackio y")
    assert stage.given == {
        "synchronizer": (url, spec, tmp_path),
        "page": PageOptions(names=("a",), token=token),
        "drain": 7.0,
        **dict.fromkeys(shown, "picture of mine"),
        "leader's": (leading.status, url),
    }
    assert (tmp_path / "page-port").read_text() == "4711\n"
    stage.given.clear()
    (tmp_path / "page-port").write_text("4712\n")
    monkeypatch.setattr(RunDirectory, "stored_port", lambda folder, name: {"page-port": 4712}[name])
    for chosen, port in ((0, 4712), (4713, 4713)):
        async with leading.lead(url, spec, folder, LeadOptions(PageOptions(port=chosen))):
            assert stage.given["page"] == PageOptions(port=port, token=token), "where it was the last time"
    stage.given.clear()
    async with leading.lead(url, spec, None, LeadOptions(page=None)) as led:
        assert (led.page, "page" in stage.given) == ("", False)
    with pytest.raises(UsageError, match="--alert-url"):
        async with leading.lead(url, spec, None, LeadOptions(alert_url="ops@example.org")):
            pass


@pytest.fixture(scope="module")
def spec(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("spec") / "run.toml"
    path.write_text(make_spec("mine").to_toml())
    return path


@pytest.fixture(scope="module")
def running(processes: None, tmp_path_factory: pytest.TempPathFactory, spec: Path) -> Iterator[Running]:
    """One `up` that the tests below look at, as it is started by hand."""
    folder = tmp_path_factory.mktemp("up") / "deep" / "run"
    with up(folder, "--name", "mine", "--spec", str(spec), popen=subprocess.Popen) as made:
        yield made


def anabranch(*arguments: str, url: str | None = None) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, **({"ANABRANCH_URL": url} if url else {})}
    return run([sys.executable, "-m", "anabranch", *arguments], env=environment, text=True, timeout=PATIENCE_S)


def test_the_join_line_works_as_it_is_printed(running: Running) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = ["sh", "-c", f"{running.join} --name joiner"]
    joiner = subprocess.Popen(
        command, env={**os.environ, "PATH": path}, stderr=subprocess.DEVNULL, start_new_session=True
    )
    try:
        wait_until_sync(lambda: running.status().get("tokens", 0) > 0, "something was merged")
        assert [member["name"] for member in running.status()["members"]] == ["joiner"]
    finally:
        os.killpg(joiner.pid, signal.SIGKILL)
        joiner.wait()


def test_the_join_line_is_printed_again(running: Running) -> None:
    done = anabranch("url", "--dir", str(running.directory))
    assert (done.returncode, done.stdout) == (0, f"{running.join}\n"), done.stderr


@pytest.mark.processes
def test_where_nothing_was_brought_up_there_is_no_url(tmp_path: Path) -> None:
    done = anabranch("url", "--dir", str(tmp_path / "nothing"))
    assert done.returncode == 2
    assert (
        done.stderr
        == f"anabranch: {tmp_path / 'nothing'}: not a run directory (create one with `anabranch up --dir`)\n"
    )


def test_it_is_quiet_and_says_how_it_stands(running: Running) -> None:
    phases = re.compile(r":\d\d (waiting for a first worker; |\S+ tokens, |no live worker; )")
    wait_until_sync(lambda: phases.search(running.log.read_text()), "it says how it stands")
    assert not re.search(" merged |·|leading run|token ledger", running.log.read_text())
    stamps = [line[:19] for line in running.log.read_text().splitlines()]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", stamp) for stamp in stamps), stamps


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["a file", "below a file", "no permission"])
def test_a_directory_that_cannot_be_used_is_one_line(tmp_path: Path, kind: str) -> None:
    (tmp_path / "file").write_text("")
    where = {
        "a file": tmp_path / "file",
        "below a file": tmp_path / "file" / "run",
        "no permission": Path("/proc/run"),
    }
    done = anabranch("up", "--dir", str(where[kind]))
    assert done.returncode == 2
    [line] = done.stderr.splitlines()
    assert line.startswith(f"anabranch: --dir {where[kind]}: ")
    assert "choose a writable folder" in line


def test_only_the_owner_can_read_the_directory(running: Running) -> None:
    assert running.directory.stat().st_mode & 0o777 == 0o700
    for name in ("token", "password", "port", "tape.jsonl", "lock", "data/valkey.conf"):
        assert (running.directory / name).stat().st_mode & 0o777 == 0o600, name


def test_the_run_is_protected_by_a_long_password(running: Running) -> None:
    password = (running.directory / "password").read_text().strip()
    assert len(password) >= 32
    assert f":{password}@" in running.url
    stranger = running.url.replace(f":{password}@", "")
    done = anabranch("status", url=stranger)
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert "put user:password@ before the host" in done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_password_is_on_no_command_line(running: Running) -> None:
    password = (running.directory / "password").read_bytes().strip()
    token = (running.directory / "token").read_bytes().strip()
    seen = 0
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = entry.read_bytes()
        except OSError:  # it ended meanwhile
            continue
        seen += str(running.directory).encode() in words
        assert password not in words
        assert token not in words
    assert seen >= 2, "up itself and its server were looked at"


def test_a_second_up_on_the_same_directory_is_refused(running: Running) -> None:
    done = anabranch("up", "--dir", str(running.directory))
    assert done.returncode == 2
    assert re.fullmatch(
        r"anabranch: --dir .*: another `anabranch up` is using it; stop that one first\n", done.stderr
    )
    assert running.child.poll() is None


def test_status_for_people_names_the_run(running: Running) -> None:
    result = CliRunner().invoke(app, ["status", running.url])
    assert result.exit_code == 0
    assert "run mine:" in result.output


@pytest.mark.processes
def test_it_ends_on_a_signal_and_continues_under_the_same_address(tmp_path: Path, spec: Path) -> None:
    directory = tmp_path / "run"
    with up(directory, "--name", "mine", "--spec", str(spec)) as first:
        with process("worker", "--name", "w", environment={"ANABRANCH_URL": first.url}):
            wait_until_sync(lambda: first.status().get("tokens", 0) > 0, "something was merged")
        assert first.end() == 0
    with up(directory, "--name", "mine") as second:
        assert second.url == first.url
        wait_until_sync(lambda: second.status().get("leader"), "it leads again")
        shown = second.status()
        assert shown["tokens"] > 0
        assert shown["timeline"].startswith("0-"), "it ended in order: nothing is suspected to be lost"
        assert min(fragment["version"] for fragment in shown["fragments"]) >= 0
        assert shown["settings"]["inner_steps"] == 8, "the stored definition is in force"
        assert anabranch("stop", url=second.url).returncode == 0
        assert second.child.wait(timeout=PATIENCE_S) == 0
    assert len(complete_checkpoints(directory)) == 1


@pytest.mark.processes
def test_another_definition_for_a_stored_run_is_one_line(tmp_path: Path, spec: Path) -> None:
    directory = tmp_path / "run"
    with up(directory, "--name", "mine", "--spec", str(spec)) as first:
        wait_until_sync(lambda: first.status().get("leader"), "it leads")
        with process("worker", "--name", "w", environment={"ANABRANCH_URL": first.url}):
            wait_until_sync(lambda: first.status().get("fragments"), "it has a model")
        assert first.end() == 0
    again = ("up", "--dir", str(directory), "--name", "mine", "--spec", str(spec))
    done = anabranch(*again, "--set", "merge.outer_lr=0.1")
    assert done.returncode == 2
    assert "merge.outer_lr = 0.1 here, 0.7 in the run" in done.stderr.splitlines()[-1]


# --- the parts --------------------------------------------------------------------------------------------


def test_a_secret_is_made_up_once(tmp_path: Path) -> None:
    first = RunDirectory(tmp_path / "run")
    secret = first.secret("token")
    assert RunDirectory(tmp_path / "run").secret("token") == secret
    assert RunDirectory(tmp_path / "other").secret("token") != secret
    assert (tmp_path / "run" / "token").stat().st_mode & 0o777 == 0o600


def test_a_secret_that_was_cut_short_is_made_up_again(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    (tmp_path / "password").touch()  # as a full disk left it
    assert directory.secret("password") == directory.secret("password") != ""


def test_a_full_disk_takes_nothing_from_what_was_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = RunDirectory(tmp_path)
    directory.write("url", "redis://here/0?run=mine")

    def full(descriptor: int, *how: Any, **more: Any) -> Any:
        os.close(descriptor)
        return open("/dev/full", *how, **more)

    monkeypatch.setattr(os, "fdopen", full)
    with pytest.raises(UsageError, match="No space left on device"):
        directory.write("url", "redis://there/0?run=mine")
    assert (tmp_path / "url").read_text() == "redis://here/0?run=mine\n"


def test_an_open_directory_is_closed_to_others(tmp_path: Path) -> None:
    path = tmp_path / "run"
    path.mkdir(mode=0o755)
    RunDirectory(path)
    assert path.stat().st_mode & 0o777 == 0o700


def test_a_lock_is_held_until_unlocked(tmp_path: Path) -> None:
    first, second = RunDirectory(tmp_path), RunDirectory(tmp_path)
    first.lock()
    with pytest.raises(UsageError, match="another `anabranch up`"):
        second.lock()
    first.unlock()
    first.unlock()
    second.lock()
    second.unlock()


def test_a_stored_port_that_somebody_took_is_not_used(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = RunDirectory(tmp_path)
    assert directory.stored_port() is None
    with socket.create_server(("127.0.0.1", reserved_port())) as other:
        directory.write("port", str(other.getsockname()[1]))
        assert directory.stored_port() is None
    assert "is in use by another process" in caplog.text
    caplog.clear()
    assert directory.stored_port() is not None
    assert not caplog.text


def test_a_damaged_port_file_is_no_port(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    directory.write("port", "many")
    assert directory.stored_port() is None


SLOW_WRITES = """
import asyncio, runpy
from anabranch.orchestrator.term import Term

async def store(term, *arguments, original=Term._store, **options):
    await asyncio.sleep(0 if term.has_stored else 2)
    return await original(term, *arguments, **options)

Term._store = store
runpy.run_module("anabranch", run_name="__main__")
"""


@pytest.mark.processes
def test_the_run_exists_when_its_url_is_printed(tmp_path):
    def with_slow_writes(command, **options):
        return subprocess.Popen([sys.executable, "-c", SLOW_WRITES, *command[3:]], **options)

    with up(tmp_path / "run", popen=with_slow_writes) as running:
        paused = CliRunner().invoke(app, ["pause", running.url])
        assert paused.exit_code == 0, paused.output
        assert running.end() == 0


@pytest.mark.processes
async def test_what_is_up_is_down_after_the_block(tmp_path: Path) -> None:
    async with bring_up(tmp_path / "run", make_spec("r"), "r", LeadOptions()) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        await wait_until(lambda: running.server.running, "its server runs")
    ended = running.task.done() and not running.server.running
    assert ended
    again = RunDirectory(tmp_path / "run")
    again.lock()
    again.unlock()


@pytest.fixture
def servers_pick_reserved_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep other processes from taking a server's port between two starts."""
    monkeypatch.setattr("anabranch.queue.server.embedded.free_port", lambda host: reserved_port())


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.usefixtures("servers_pick_reserved_ports")
async def test_contributions_by_a_server_of_their_own(tmp_path: Path) -> None:
    """Which writes nothing to disk, and is found again under the same port."""
    spec, ports = make_spec("run", leader={"lease_s": 0.3}), set[int]()
    for _ in range(2):
        async with bring_up(tmp_path, spec, "run", LeadOptions(page=None, payloads=MEMORY)) as running:
            worker = SyntheticWorker(running.url, "w", Pace(step_s=0.005))
            async with at_work({"w": worker}), stored_run(running.url) as stored:
                before = await stored.versions()
                await stored.reach(min(before, default=0) + 2)
            port = int((tmp_path / "payloads-port").read_text())
            with redis.Redis.from_url(running.url.beside(str(port)).server) as second:
                assert "cmdstat_set" in second.info("commandstats")
            ports.add(port)
    assert len(ports) == 1
    assert not (tmp_path / "payloads" / "appendonlydir").exists()


@pytest.mark.processes
async def test_a_run_that_rests_goes_back_to_an_older_checkpoint(tmp_path: Path) -> None:
    directory, options = tmp_path / "run", LeadOptions(page=None, drain_s=PATIENCE_S)
    for _ in range(2):
        async with bring_up(directory, make_spec("mine"), "mine", options) as running:
            if not complete_checkpoints(directory):
                refused = await asyncio.to_thread(anabranch, "restore", str(directory), str(directory))
                assert "is using it; stop that one first" in refused.stderr
            worker = SyntheticWorker(running.url, "w", Pace(step_s=0.005))
            async with at_work({"w": worker}), stored_run(running.url) as stored:
                await stored.reach(min(await stored.versions(), default=0) + 2)
    older, newer = [json.loads((one / "manifest.json").read_text()) for one in complete_checkpoints(directory)]
    assert older["tokens"] < newer["tokens"]
    first = str(complete_checkpoints(directory)[0])
    assert "--force replaces it with" in (await asyncio.to_thread(anabranch, "restore", first, str(directory))).stderr
    done = await asyncio.to_thread(anabranch, "restore", first, str(directory), "--force")
    assert done.returncode == 0, done.stderr
    async with bring_up(directory, None, "mine", options) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        assert running.synchronizer.core.state.tokens == older["tokens"]


@pytest.mark.processes
async def test_the_servers_file_is_bounded_by_the_model(tmp_path: Path) -> None:
    name = "auto-aof-rewrite-min-size"
    async with bring_up(tmp_path, make_spec("run"), "run", LeadOptions(page=None)) as running:
        with redis.Redis.from_url(running.server.url) as server:
            assert server.config_get(name) == {name: str(aof.MAX_BYTES)}
            async with at_work({"w": SyntheticWorker(running.url, "w", Pace(step_s=0.005))}):
                await wait_until(
                    lambda: server.config_get(name) == {name: str(aof.rewritten_from(256))}, "it is told"
                )


class Routes(socket.socket):
    """Which way a packet would take, as a machine would say that has one address, of IPv4."""

    def connect(self, address: object) -> None:
        if self.family != socket.AF_INET:
            raise OSError("no route")

    def getsockname(self) -> Any:
        return "10.0.0.7", 4711


def test_the_address_for_others_is_not_the_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "socket", Routes)
    url = RunUrl.parse("redis://:pw@127.0.0.1:7000/0?run=r")
    assert reachable_url(url, "127.0.0.1") == "redis://:pw@127.0.0.1:7000/0?run=r"
    assert reachable_url(url, "0.0.0.0") == reachable_url(url, "*") == "redis://:pw@10.0.0.7:7000/0?run=r"
    both = RunUrl.parse("redis://:pw@[::1]:7000/0?run=r")
    assert reachable_url(both, "::") == "redis://:pw@10.0.0.7:7000/0?run=r"


async def test_members_of_a_stopped_run_are_waited_for_but_not_without_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leading, "_POLL_INTERVAL_S", 0.0)
    looks = [[True, True], [False, True], [False, False]]
    members: Any = SimpleNamespace(values=lambda: [SimpleNamespace(live=live) for live in looks.pop(0)])
    synchronizer: Any = SimpleNamespace(core=SimpleNamespace(state=SimpleNamespace(members=members)))
    await leading.members_left(synchronizer, PATIENCE_S)
    assert looks == []
    members.values = lambda: [SimpleNamespace(live=True)]
    await leading.members_left(synchronizer, 0.0)


def test_a_file_that_cannot_be_written_is_one_line_with_a_remedy(tmp_path: Path) -> None:
    (tmp_path / "url.new").mkdir()
    with pytest.raises(UsageError, match=f"--dir {tmp_path}: Is a directory; choose a writable folder"):
        RunDirectory(tmp_path).write("url", "redis://here/0")


def _server_pid(running: Running) -> int:
    with redis.Redis.from_url(RunUrl.parse(running.url).server) as client:
        info: Any = client.info("server")
        return int(info["process_id"])


@pytest.mark.processes
def test_it_says_so_when_its_server_dies(tmp_path: Path, spec: Path) -> None:
    with up(tmp_path / "run", "--name", "mine", "--spec", str(spec)) as running:
        wait_until_sync(lambda: running.status()["leader"], "the synchronizer leads")
        os.kill(_server_pid(running), signal.SIGKILL)
        assert running.child.wait(timeout=PATIENCE_S) == 2
        assert "the embedded server exited unexpectedly" in running.log.read_text()


@pytest.mark.release
@pytest.mark.processes
def test_a_machine_of_a_thirtieth_of_the_speed_counts(tmp_path: Path) -> None:
    """Real processes, default settings, a smaller model: who is that slow has nearly all of its work merged."""
    tiny = [f"--set=task.options.{size}" for size in ("layers=1", "width=32", "batch=1", "context=16")]
    with (
        up(tmp_path / "run", "--name", "mine", *tiny) as mine,
        process("worker", "--name", "fast", environment={"ANABRANCH_URL": mine.url}),
        process("worker", "--name", "slow", "--duty", str(1 / 30), environment={"ANABRANCH_URL": mine.url}),
    ):
        found: dict[str, Any] = {}

        def settled() -> bool:
            """Whether most of a dozen steps of the slow one are no longer on their way."""
            members = {member["name"]: member for member in mine.status().get("members", ())}
            found.update(members.get("slow", {}))
            return bool(found.get("steps", 0) >= 12 and found["processed"] >= 1.2 * found["pending"])

        wait_until_sync(settled, "the slow one made steps, and they were settled", 2 * PATIENCE_S)
        assert found["applied"] >= 0.9 * (found["processed"] - found["pending"]), found
        assert found["complaint"] is None, found


@pytest.mark.release
@pytest.mark.processes
def test_the_advice_to_measure_works_as_it_is_printed(tmp_path: Path) -> None:
    tiny = [f"--set=task.options.{size}" for size in ("layers=1", "width=32", "batch=1", "context=16")]
    with (
        up(tmp_path / "run", *tiny, "--set=evaluation.by=evaluators") as mine,
        process("worker", "--name", "w", environment={"ANABRANCH_URL": mine.url}),
    ):
        advice: list[str] = []

        def advised() -> bool:
            shown = anabranch("status", str(mine.directory), "--json")
            found = [finding["remedy"] for finding in json.loads(shown.stdout)["findings"]]
            advice.extend(remedy.partition("start one: ")[2] for remedy in found if "anabranch evaluator" in remedy)
            return bool(advice)

        wait_until_sync(advised, "nobody measures, and that is said", PATIENCE_S)
        assert advice[0] == f"anabranch evaluator {mine.directory}"
        with process(*shlex.split(advice[0])[1:]):
            wait_until_sync(lambda: bool(mine.status().get("heldout")), "it measures", PATIENCE_S)


@pytest.mark.processes
@pytest.mark.usefixtures("servers_pick_reserved_ports")
async def test_others_reach_it_again_although_nobody_repeats_the_host(tmp_path):
    directory, hosts, lines = tmp_path / "run", [], []
    for host in ("127.0.0.2", None, "127.0.0.1", None):
        async with bring_up(directory, make_spec("mine"), "mine", LeadOptions(page=None), host) as running:
            hosts.append(running.server.options.host)
            lines.append((directory / "url").read_text())
    assert hosts == ["127.0.0.2", "127.0.0.2", "127.0.0.1", "127.0.0.1"]
    assert lines[0] == lines[1] != lines[2] == lines[3]


@pytest.mark.processes
async def test_a_host_on_which_it_cannot_listen_is_not_kept(tmp_path, caplog):
    elsewhere = "192.0.2.1"  # an address for documents: no machine has it
    with pytest.raises(ServerError, match=f"cannot listen on {elsewhere}"):
        await bring_up(tmp_path, make_spec("mine"), "mine", LeadOptions(page=None), elsewhere).__aenter__()
    assert not Remembered(tmp_path).text("host")
    RunDirectory(tmp_path).write("host", elsewhere)  # the machine is in another network now
    async with bring_up(tmp_path, make_spec("mine"), "mine", LeadOptions(page=None)) as running:
        assert running.server.options.host == "127.0.0.1"
    assert "remote workers cannot join until `up` is given the current address (--host)" in caplog.text
    assert Remembered(tmp_path).text("host") == elsewhere, "it may come back there"


@pytest.mark.processes
@pytest.mark.usefixtures("servers_pick_reserved_ports")
async def test_it_comes_back_under_the_address_that_others_know(tmp_path):
    addresses = []
    for _ in range(2):
        async with bring_up(tmp_path / "run", make_spec("mine"), None, LeadOptions(page=None)) as running:
            addresses.append(str(running.url))
    assert addresses[0] == addresses[1]


@pytest.mark.processes
async def test_a_mapped_port_is_printed_and_is_the_only_one_that_workers_need(tmp_path):
    port, folder = reserved_port(), tmp_path / "run"
    async with Relay().before(f"redis://127.0.0.1:{port}") as (mapped, _):
        outside = mapped.removeprefix("redis://")
        with up(folder, "--port", str(port), "--public-url", f"tcp://{outside}") as run:
            assert re.fullmatch(rf"rediss://:\S+@{outside}/0\?run=run&cert=\w+", run.url)
            assert (await operate.status(RunUrl.parse(run.url)))["leader"]
            assert not (folder / "payloads-port").exists()
            invited = await asyncio.to_thread(CliRunner().invoke, app, ["invite", str(folder), "--name", "guest"])
            assert f"@{outside}/" in invited.stdout
            assert await asyncio.to_thread(run.end) == 0
