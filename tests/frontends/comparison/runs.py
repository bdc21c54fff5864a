"""Starts a script alone, as the one worker of a run, or as several, and collects what each process recorded."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from anabranch.frontends import ATTACH
from anabranch.hook.options import LaunchOptions
from tests.frontends.comparison.scripts.options import BATCH, Machine
from tests.support.up import LOCAL_STEPS, up
from tests.support.wait import wait_until_sync
from tests.support.zygote import ForkedTrainer

SETTINGS = ["--set", "job.exact_epochs=true", "--set", "workers.heartbeat_s=1.5"]
EXAMPLE_S = 0.015  # Workers of a fleet take some time, so that merges and announcements happen while they train.
LIMIT_S = 150


@dataclass(frozen=True)
class Record:
    """What one process observed and left behind."""

    name: str
    status: int | None
    events: list
    files: list
    log: str
    was_dropped: bool  # by the run, as also happens to a live worker on a very busy machine

    def of(self, *hooks):
        return [event for event in self.events if event["hook"] in hooks]

    @property
    def result(self):
        [result] = self.of("result")
        return result

    @property
    def batches(self):
        return [batch for event in self.of("optimizer.step") for batch in event["batches"]]

    @property
    def examples(self):
        return [number for batch in self.batches for number in batch]


class Script:
    """One set of options. Every start has a folder of its own below `folder`."""

    def __init__(self, options, folder, packages=""):
        self.options, self._folder, self._packages = options, folder, packages
        self._checkpoint = self._interrupted() if options.resume else None

    def alone(self, **machine):
        with self.stage("alone") as stage:
            stage.start("alone", **machine)
            return stage.records()[0]

    def one_worker(self, *settings):
        with self.stage("one", *settings, launched=True) as stage:
            stage.start("one")
            return stage.records()[0]

    def fleet(self):
        """Two workers begin. One stalls for more than an epoch, the other is killed, and a third joins late.

        They make local steps, since they wait for each other's progress. `frontends/lockstep/` tests lockstep.
        """
        options = self.options
        epoch = options.epoch_batches * BATCH
        join, stall, kill = (at * epoch for at in (options.join_at, options.stall_at, options.kill_at))
        joined, stalls, dead = [join, "wait", "late trains"], [stall, "wait", "stalled stalls"], "killed leaves"
        cues = {
            "stalled": [[0, "wait", "killed trains"], joined, [stall, "stall", 1.2 * epoch], [kill, "wait", dead]],
            "killed": [[0, "wait", "stalled trains"], joined, stalls, [kill, "signal", "SIGKILL"]],
            "late": [[join, "start"], stalls, [kill, "wait", dead]],
        }
        with self.stage("fleet", *LOCAL_STEPS, launched=True) as stage:
            for place, name in enumerate(cues):
                stage.start(name, cues=cues[name], offset=(1 + place) * 1e-5, example_s=EXAMPLE_S)
            return stage.records()

    @contextmanager
    def stage(self, name, *settings, launched=False):
        folder = self._folder / name
        folder.mkdir()
        with ExitStack() as stack:
            url = stack.enter_context(up(folder / "run", *SETTINGS, *settings)).url if launched else None
            yield Stage(self.options, folder, url, self._packages, self._checkpoint, stack)

    def _interrupted(self):
        """The last checkpoint of the script alone, killed early in its second epoch."""
        self._checkpoint = None
        with self.stage("interrupted") as stage:
            stage.start("interrupted", cues=[[self.options.epoch_batches * BATCH + 1, "signal", "SIGKILL"]])
            [record] = stage.records()
        saved = list(stage.home("interrupted").glob("output/checkpoint-*"))
        assert saved, record.log
        return max(saved, key=lambda path: int(path.stem.partition("-")[2]))


class Stage:
    """Processes that see one another's marks, and are workers of the run at `url` if there is one."""

    def __init__(self, options, folder, url, packages, checkpoint, stack):
        self._options, self._folder, self._url = options, folder, url
        self._packages, self._checkpoint, self._stack = packages, checkpoint, stack
        self._processes = {}

    def home(self, name):
        return self._folder / ("shared" if self._options.shared else name)

    def start(self, name, changes=None, link="", **machine):
        """`changes` are options in which this machine's script differs, and `link` holds limits for its URL."""
        options, home = replace(self._options, **changes or {}), self.home(name)
        if self._checkpoint and not home.exists():
            shutil.copytree(self._checkpoint.parent, home / "output")
        home.mkdir(exist_ok=True)
        machine = {"checkpoint": self._checkpoint and str(self._checkpoint), **machine}
        arguments = [json.dumps(asdict(one)) for one in (options, Machine(name, str(self._folder), **machine))]
        words, environment = [f"{__package__}.scripts.with_{options.trainer}", *arguments], dict(os.environ)
        if self._url:
            words.insert(0, f"{__package__}.launched")
            environment = LaunchOptions(
                str(self._folder / f"{name}.started"), integration=ATTACH, name=name, ignore=["2"]
            ).environment(self._url + link)
        with (self._folder / f"{name}.log").open("w") as log:
            self._processes[name] = process = ForkedTrainer(
                [sys.executable, "-m", *words],
                env=environment,
                packages=self._packages,
                cwd=home,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._stack.callback(_end, process)

    def mark(self, name):
        (self._folder / f"{name}.mark").touch()

    def marked(self, name):
        return (self._folder / f"{name}.mark").exists()

    def records(self, *names):
        """Wait for these processes, or for all. After a crash, the others may wait for a mark in vain: do not."""
        names = names or list(self._processes)

        def over():
            statuses = [self._processes[name].poll() for name in names]
            return None not in statuses or 1 in statuses

        with suppress(AssertionError):  # A record without a status says more.
            wait_until_sync(over, "the scripts have ended", LIMIT_S)
        return [self._record(name) for name in names]

    def _record(self, name):
        status, path = self._processes[name].poll(), self._folder / f"{name}.jsonl"
        events = [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []
        files = sorted(str(one.relative_to(self.home(name))) for one in _files(self.home(name)))
        was_dropped = bool(self._url) and self._has_lost_ranges(name)
        return Record(name, status, events, files, (self._folder / f"{name}.log").read_text(), was_dropped)

    def _has_lost_ranges(self, name):
        """A stall lasts until the others have trained enough, which can take longer than the run's `STUCK_S`."""
        if f"{name}: no heartbeat" in (self._folder / "up.log").read_text():
            return True
        has_stalled = (self._folder / f"{name} stalls.mark").exists()
        return has_stalled and f": {name} had trained" in (self._folder / "run/tape.jsonl").read_text()


def _files(folder):
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def _end(process):
    """With its loader processes, which outlive a killed script by some seconds."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.wait()
