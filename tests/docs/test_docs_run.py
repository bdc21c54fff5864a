"""What documents tell people to type is typed: every command block, in order, against real processes.

A document tells one story, so each is one test. A line that nobody said how to run, or that does not do it, fails.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar

import pytest

from anabranch.admin.operate import status
from anabranch.queue.client.url import RunUrl
from benchmarks.common.ports import reserved_port
from tests.conftest import ServerFactory
from tests.support.documents import lines_of
from tests.support.wait import wait_until_sync
from tests.support.zygote import Forked, ForkedWithTrainers, run

ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted([ROOT / "README.md", ROOT / "examples/README.md", *ROOT.glob("docs/*/*.md")])
LONG_S = 240.0  # several processes that each import torch, on a busy machine

NOT_RUN = {  # the beginning of a line: why it is not run here
    "make ": "the suite runs inside of one, the others take minutes; test_docs.py knows the targets",
    "python3 -m venv": "test_quick_start.py installs the package",
    "pip install": "the same",
    "pip list": "the same",
    ".venv/bin/pip install": "the same",
    "export PATH=": "the same",
    "uv tool install": "test_readme.py types it",
    "anabranch launch --on": "tests/launch/ssh/test_over_ssh.py types them, or test_quick_start.py",
    "anabranch attach": "the same",
    "anabranch launch --per-gpu": "test_qlora.py types it",
    "anabranch gpu-check": "tests/commands has its checks",
    "anabranch launch --estimate": "tests/commands/estimate runs it, and tests/launch/ssh/test_estimate.py with --on",
    "scripts/gpu_check.sh": "tests/scripts/test_gpu_check.py runs it",
    "ssh ": "there is nobody to log in at",
    "anabranch calibrate": "it needs ten minutes of a recording; tests/simulate/test_calibrate.py has simulated ones",
    "anabranch status --watch": "it goes on until Ctrl-C; tests/terminal/test_terminal.py has what it shows",
}
GRANTED = {  # document, beginning of a line: what is typed before it, since the text takes it for granted
    ("operating.md", "anabranch stop redis:"): [
        "anabranch synchronizer redis://host/0?run=NAME --spec run.toml --dir runs/name --no-page",
        "anabranch worker redis://host/0?run=NAME",
    ],
    ("deployment.md", "anabranch doctor"): [
        "anabranch synchronizer redis://host/0?run=NAME --spec run.toml --dir runs/name --no-page",
    ],
    ("task-options.md", "anabranch sample runs/own"): ["anabranch checkpoint URL"],
    ("examples/README.md", "anabranch sample"): ["anabranch checkpoint URL"],
    ("examples/README.md", "anabranch export"): ["anabranch checkpoint URL"],
}
SAYS = {  # the word after `anabranch`: what a command that ends has to print
    "demo": r"^held-out loss of the global model: [\d.]+ → [\d.]+",
    "status": r"\bmerged\b|\bmembers\b",
    "stop": r"^stopped .*(.|\n)*^checkpoint: ",
    "checkpoint": r"step|checkpoint",
    "checkpoints": r"\d\.\d{4}  best$",
    "set": r"data\.epochs",
    "preview": r"\[\[trained on\]\](.|\n)*^input tokens: ",
    "sample": r"\S",
    "restore": r"; timeline \d",
    "remove": r"^run NAME: stopped, (.|\n)*^run NAME is removed ",
    "export": r"weights",
    "replay": r"^identical: |rounds/min",
    "simulate": r"^box .*(.|\n)*^laptop |^most: rounds",
    "hours": r"^1 rows written to hours\.csv",
    "chaos": r"the ledger is balanced",
    "doctor": r"^ok  persistence: ",
    "workers": r"^box-1 ",
    "runs": r"^mine +training",
    "invite": r"^ANABRANCH_URL='(rediss|ws)://mine~",
    "share": r"^sharing text with|^the data is no longer shared",
    "invitations": r"^gpu-7  until 20.*\nlab-2  until it is revoked",
    "revoke": r"^revoked the invitation of gpu-7",
    "acl": r"^ACL SETUSER mine~_synchronizer ",
    "drain": r"^box-1 is asked to leave",
    "events": r"events\.csv",
    "report": r"^written to report\.html",
}
PROGRAMS = {"anabranch": ["-m", "anabranch"], "python": [], "torchrun": ["-m", "torch.distributed.run"]}
LEADERS = ("up", "synchronizer")
TRAINERS = ("worker", "launch", "python", "torchrun")
NEEDS_LEADER = ("workers", "drain", "status", "stop", "checkpoint", "set", "worker", "evaluator")


def name_of(document: Path) -> str:
    return document.name if document.is_relative_to(ROOT / "docs") else str(document.relative_to(ROOT))


@dataclass
class Running:
    """A command that goes on until it is ended."""

    line: str
    verb: str
    child: subprocess.Popen[bytes]
    log: Path
    ended: bool = False  # by us

    def said(self) -> str:
        return self.log.read_text(errors="replace")

    def lives(self) -> bool:
        """False once it ended well; anything else is an error, unless we ended what is not ours."""
        status = self.child.poll()
        if self.ended and self.verb in ("python", "torchrun"):
            return status is None
        if self.ended and self.verb == "launch" and status == -signal.SIGTERM:  # It has left an unfinished job.
            return False
        assert status in (None, 0), f"{self.line}: status {status}\n{self.said()}"
        return status is None

    def end(self) -> None:
        if not self.lives():
            return
        self.child.send_signal(signal.SIGTERM)
        self.ended = True  # a signal is an error to torchrun
        wait_until_sync(lambda: not self.lives(), f"it ends: {self.line}", LONG_S)


@dataclass
class Story:
    """One document's commands in a folder of their own."""

    folder: Path
    servers: ServerFactory
    environment: dict[str, str]
    running: list[Running] = field(default_factory=list)
    url: str = ""
    leader: str = ""
    hosts: dict[str, str] = field(default_factory=dict)  # as documents name them: a real server's host and port
    invited: dict[str, str] = field(default_factory=dict)  # by name: the URL that was printed
    count: int = 0
    elsewhere: dict[str, str] = field(default_factory=dict)  # what the document says, and what it is here

    def server(self, host: str) -> str:
        if host not in self.hosts:
            password = None if host == "host" else "PASSWORD"
            self.hosts[host] = self.servers(password=password).url.rpartition("@")[2].removeprefix("redis://")
        return self.hosts[host].split("/")[0]

    def alive(self, *verbs: str) -> list[Running]:
        return [one for one in self.running if one.verb in verbs and one.lives()]

    def substituted(self, line: str) -> str:
        """The line as this machine needs it: the only changes that are made."""
        if self.url and self.alive("up"):
            line = re.sub(r"rediss?://:PASSWORD@[\d.]+:\d+/0\?run=\w+(&cert=\w+)?", self.url, line)
        line = re.sub(r"(?:rediss|wss)://mine~([\w-]+)(~\d+)?:PASSWORD@[^']+", lambda m: self.invited[m[1]], line)
        line = re.sub(r"(redis://:PASSWORD@)([\d.]+):6379", lambda m: f"{m[1]}{self.server(m[2])}", line)
        line = re.sub(r"redis://host/", lambda m: f"redis://{self.server('host')}/", line)
        line = re.sub(r"\bURL\b", lambda m: f"'{self.url}'", line)
        if found := re.search(r"redis://[^\s']+\?run=\w+", line):
            self.url = found[0]
        for old, new in (
            ("anabranch demo", "anabranch demo --minutes 0.15 --workers 1"),
            ("--workers 8 --minutes 3 --faults-per-hour 125", "--workers 3 --minutes 0.1 --faults-per-hour 1800"),
            ("--host 0.0.0.0", "--host 127.0.0.1 --tls"),  # as it is by default where others can join
            (" --port 6379 --page-port 8765", ""),  # free ones
            ("s3://bucket/", f"file://{self.folder}/bucket/"),
            ("task.options.context=512", "task.options.context=128"),  # the model here has 256 positions
            ("data.epochs=", "data.epochs=100"),  # the texts here are short
            ("examples/train.py", "examples/train.py --examples 512 --epochs 9999"),
            ("torchrun ", "torchrun --standalone "),  # its fixed port may be somebody's
            ("--adapter", "--model models/base"),  # tests/commands/demo has the one that is fetched
            ("HuggingFaceTB/SmolLM2-135M-Instruct", "models/base"),
            *self.elsewhere.items(),
        ):
            line = line.replace(old, new)
        if "anabranch synchronizer" in line and "--no-page" not in line:
            line += " --page-port 0"
        return line

    def words_of(self, line: str) -> tuple[list[str], dict[str, str]]:
        """What a shell makes of the line, with the tests' Python; and the variables set before it."""
        said = subprocess.run(
            ["sh", "-c", f"printf '%s\\0' {line}"],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            check=True,
        )
        words, environment = said.stdout.split("\0")[:-1], dict(self.environment)
        while re.match(r"\w+=", words[0]):
            name, _, value = words.pop(0).partition("=")
            environment[name] = value
        return [sys.executable, *PROGRAMS[words[0]], *words[1:]], environment

    def start(self, line: str, verb: str) -> Running:
        self.count += 1
        log = self.folder / f"{self.count}.log"
        command, environment = self.words_of(line)
        with log.open("wb") as out:
            child = _popen(command)(
                command,
                cwd=self.folder,
                env=environment,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return Running(line, verb, child, log)

    def ask(self) -> dict[str, Any]:
        """What `anabranch status` knows, without starting a process each time."""
        return asyncio.run(status(RunUrl.parse(self.url)))

    def finish(self, line: str) -> str:
        """What a command prints that ends, and ends well."""
        command, environment = self.words_of(line)
        done = run(command, popen=_popen(command), cwd=self.folder, env=environment, text=True, timeout=LONG_S)
        logs = "".join(f"\n--- {one.line}\n{one.said()[-1500:]}" for one in self.running)
        assert done.returncode == 0, f"{line}: status {done.returncode}\n{done.stdout}{done.stderr}{logs}"
        return done.stdout + done.stderr

    def contributors(self) -> set[str]:
        return {books["name"] for books in self.ask().get("ledger", []) if books["applied"] > 0}

    def measured(self) -> int:
        return len(self.ask().get("heldout", []))

    def end_all(self, *verbs: str) -> None:
        """End what runs, members first: a member that leaves wants to be heard."""
        for one in reversed(self.running):
            if not verbs or one.verb in verbs:
                one.end()

    def lead(self, line: str, verb: str) -> None:
        """Start a leader; another run's members end first, and a folder's own `up` gives way."""
        if verb == "up":
            again = bool(self.leader) and _option(line, "--dir") == _option(self.leader, "--dir")
            self.end_all(*([] if not again else LEADERS))
        one = self.start(line, verb)
        self.running.append(one)
        promise = (
            r"^join with: +ANABRANCH_URL='(\S+)' anabranch (worker|launch)\b"
            if verb == "up"
            else r"(leading|standby:) run"
        )

        def stands() -> re.Match[str] | None:
            assert one.lives(), f"{line} ended\n{one.said()}"
            return re.search(promise, one.said(), re.MULTILINE)

        wait_until_sync(stands, f"`{line}` leads or stands by", LONG_S)
        self.leader = line
        if verb == "up" and (found := stands()):
            self.url = found[1]

    def take_part(self, line: str, verb: str) -> None:
        """Start a member and wait until it did what it is there for."""
        if "--epochs" in self.leader and "--prompt" in self.leader:  # This run may end before it can be asked.
            self.running.append(self.start(line, verb))
            return
        contributors, measured = self.contributors(), self.measured()
        if verb == "worker" and "--duty" not in line:  # It goes on training beside the next commands.
            line += " --duty 0.3"
        one = self.start(line, verb)
        self.running.append(one)

        def does() -> bool:
            one.lives()
            return self.measured() > measured if verb == "evaluator" else bool(self.contributors() - contributors)

        try:
            wait_until_sync(does, f"it takes part: {line}", LONG_S)
        except AssertionError as error:
            error.add_note(one.said()[-3000:])
            raise
        if verb in ("evaluator", "launch"):  # No later command needs it, and it would keep a core busy.
            one.end()

    def tell(self, line: str) -> None:
        """Run one line of the document."""
        if line.startswith("export "):
            name, _, value = line.removeprefix("export ").partition("=")
            self.environment[name] = value
            return
        words = [word for word in shlex.split(line) if not word.startswith("ANABRANCH_URL=")]
        verb = words[1] if words[0] == "anabranch" else words[0]
        if verb in NEEDS_LEADER and self.leader and not self.alive(*LEADERS):  # what was stopped is continued
            self.lead(self.leader, shlex.split(self.leader)[1])
        line = self.substituted(line)
        if verb in LEADERS:
            self.lead(line, verb)
        elif verb == "merger":
            one = self.start(line, verb)
            self.running.append(one)
            wait_until_sync(lambda: one.lives() and "joined run" in one.said(), "it takes part", LONG_S)
        elif verb in (*TRAINERS, "evaluator"):
            before = self.alive(*TRAINERS) if verb in TRAINERS else []
            self.take_part(line, verb)
            for one in before:  # it did its part, and would take a core from what comes next
                one.end()
        else:
            assert verb in SAYS, f"nobody said what to expect of: {line}"
            if verb == "checkpoints":
                wait_until_sync(lambda: not any(one.lives() for one in self.running), "the job ends itself", LONG_S)
            shutil.rmtree(self.folder / "weights", ignore_errors=True)
            said = self.finish(line)
            assert re.search(SAYS[verb], said, re.MULTILINE), f"{line}\n{said}"
            if verb == "invite":
                self.invited[_option(line, "--name")] = said.split("'")[1]
            if verb == "stop":
                wait_until_sync(lambda: not any(one.lives() for one in self.running), "all end", LONG_S)


def _popen(command: list[str]) -> type[Forked]:
    loads_a_model = {"worker", "evaluator", "sample", "export", "preview", "examples/hf_trainer.py"}
    return ForkedWithTrainers if loads_a_model.intersection(command[1:4]) else Forked


def _option(line: str, name: str) -> str:
    words = shlex.split(line)
    return words[words.index(name) + 1] if name in words else ""


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What documents take as given: a small model under each of its names, texts, and a run's definition."""
    sys.path.insert(0, str(ROOT / "examples"))
    example: Any = import_module("hf_trainer")
    sys.path.remove(str(ROOT / "examples"))
    made = tmp_path_factory.mktemp("stage")
    example.make_tiny_model(made / "models/base", example.text_of(None))
    for other in ("checkpoints/base", "runs/tiny"):
        shutil.copytree(made / "models/base", made / other)
    shutil.copy(made / "models/base/config.json", made)
    shutil.copytree(ROOT / "anabranch/workers", made / "text", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(made / "text", made / "texts")
    answers = [{"prompt": f"Where does river {n} go?", "completion": f"To sea {n}."} for n in range(200)]
    (made / "answers.jsonl").write_text("".join(json.dumps(answer) + "\n" for answer in answers))
    (made / "run.toml").write_text('[task]\nname = "hf"\noptions = { model = "models/base", data = "text" }\n')
    tasks = (ROOT / "docs/guides/tasks.md").read_text()
    [squares] = [code for code in re.findall(r"```python\n(.*?)```", tasks, re.DOTALL) if "squares.py" in code]
    (made / "squares.py").write_text(squares)
    speed = (ROOT / "docs/design/speed.md").read_text()
    [fleet] = [code for code in re.findall(r"```toml\n(.*?)```", speed, re.DOTALL) if "fleet.toml" in code]
    (made / "fleet.toml").write_text(fleet)
    (made / "examples").symlink_to(ROOT / "examples")
    return made


@contextmanager
def story_of(stage: Path, folder: Path, servers: ServerFactory) -> Iterator[Story]:
    """A story whose processes are all ended, however it goes."""
    shutil.copytree(stage, folder, symlinks=True)
    story = Story(
        folder,
        servers,
        {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}",
            "OMP_NUM_THREADS": "1",
            "XDG_CACHE_HOME": str(folder / "cache"),
        },
    )
    try:
        yield story
        story.end_all()
    finally:
        for one in story.running:
            if one.child.poll() is None:
                os.killpg(one.child.pid, signal.SIGKILL)
            one.child.wait()


STORIES = {
    name_of(one): one for one in DOCUMENTS if any(not line.startswith(tuple(NOT_RUN)) for line in lines_of(one))
}
del STORIES["join.md"]  # test_quick_start.py types it
del STORIES["troubleshooting.md"]  # the same
del STORIES["windows.md"]  # tests/wine/ types it, and join.md has the same host for other machines
del STORIES["qlora.md"]  # test_qlora.py types it


class _Told:
    """A class for each document, so that workers of the suite take them one by one."""

    document: ClassVar[str]

    @contextmanager
    def around(self, story: Story) -> Iterator[None]:
        """What the document takes for granted, and what has to be true in the end."""
        yield

    @pytest.mark.usefixtures("warm")
    @pytest.mark.timeout(900)
    def test_every_command_does_what_it_says(
        self, stage: Path, tmp_path: Path, server_factory: ServerFactory
    ) -> None:
        granted = {begins: lines for (name, begins), lines in GRANTED.items() if name == self.document}
        with story_of(stage, tmp_path / "story", server_factory) as story, self.around(story):
            for line in lines_of(STORIES[self.document]):
                if line.startswith(tuple(NOT_RUN)):
                    continue
                for begins in [begins for begins in granted if line.startswith(begins)]:
                    for before in granted.pop(begins):
                        story.tell(before)
                story.tell(line)


class TestReadme(_Told):
    document = "README.md"


class TestNetworking(_Told):
    document = "networking.md"

    @contextmanager
    def around(self, story: Story) -> Iterator[None]:
        port = reserved_port()
        story.elsewhere["8765 --public-url https://run.example.org"] = f"{port} --public-url http://127.0.0.1:{port}"
        yield


class TestDeployment(_Told):
    document = "deployment.md"

    @contextmanager
    def around(self, story: Story) -> Iterator[None]:
        story.elsewhere["--parameters 7B"] = "--parameters 7M"  # of which it says that this machine is too small
        yield


class TestSecurity(_Told):
    document = "security.md"


class TestTasks(_Told):
    document = "tasks.md"


class TestTaskOptions(_Told):
    document = "task-options.md"


class TestSpeed(_Told):
    document = "speed.md"


class TestServing(_Told):
    document = "serving.md"

    @contextmanager
    def around(self, story: Story) -> Iterator[None]:
        """The metrics that the document quotes, at an address; they lead to a call without the worker."""
        [metrics] = [text for text in re.findall(r"```text\n(.*?)```", self.text(), re.DOTALL) if "vllm:" in text]

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(metrics.encode())

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            story.elsewhere["localhost:8000"] = f"127.0.0.1:{server.server_port}"
            story.elsewhere["anabranch up"] = "anabranch up --set serving.every_s=10"  # minutes otherwise
            try:
                yield
                [says] = re.findall(r"`box (deferred: pressure [\d.]+, higher than in) …`", self.text())
                wait_until_sync(lambda: says in str(story.ask()["members"]), says, LONG_S)
                story.take_part(story.substituted("anabranch worker URL --name other"), "worker")
                wait_until_sync(
                    lambda: story.ask()["members"][0]["serving"]["deferrals"], "a round is opened without it", LONG_S
                )
            finally:
                server.shutdown()

    def text(self) -> str:
        return STORIES[self.document].read_text()


class TestOperating(_Told):
    document = "operating.md"


class TestExamples(_Told):
    document = "examples/README.md"

    @contextmanager
    def around(self, story: Story) -> Iterator[None]:
        model = "task.options.model=runs/tiny"
        story.elsewhere[model] = f"{model} --set task.options.data=texts"  # Python's own library takes half a minute
        yield


def test_every_document_with_commands_is_told() -> None:
    assert {told.document for told in _Told.__subclasses__()} == STORIES.keys()


def test_what_is_said_about_lines_is_about_lines_of_the_documents() -> None:
    typed = {name_of(document): lines_of(document) for document in DOCUMENTS}
    for begins in NOT_RUN:
        assert any(line.startswith(begins) for lines in typed.values() for line in lines), begins
    for name, begins in GRANTED:
        assert any(line.startswith(begins) for line in typed[name]), (name, begins)
