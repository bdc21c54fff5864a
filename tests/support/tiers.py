"""A pytest plugin that derives each test's tier from what the test needs.

- A test that starts a process declares it with `pytest.mark.processes`, or uses a fixture that requests the fixture
  `processes`, as the servers' fixtures do. The plugin marks such a test as `slow`.
- The few that pyproject.toml lists as `smoke_tests` stay in the quick tier. They run first, and in one process.
- A quick test that starts a process without declaring it fails.
- A test with `pytest.mark.release` is slow too, but CI leaves it to `make test-release`.
- A module or class that has a test with `pytest.mark.long` runs early, so that no process is left with it at the end.

With `--durations`, the plugin also reports the time that each file took.
"""

from __future__ import annotations

import functools
import multiprocessing.util
import os
import subprocess
from collections import Counter
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling

# Libraries ask these programs about the machine once, in whichever test happens to be the first to use them.
_PROBES = {"gcc", "git", "ld", "ldconfig", "nvidia-smi", "objdump", "uname"}
_TRACKER = "multiprocessing.resource_tracker"  # starts with the first lock, such as that of a progress bar

_LISTED_FILES = 60  # in the report of durations

COLLECTED = pytest.StashKey[set[str]]()  # the ids of all tests, including those that `-m` leaves out

_started: list[str] = []  # by the current test


def for_release(*cases):
    """Return these cases of a parametrized test for the release tier. A tuple has the values of one case."""
    return [pytest.param(*case if isinstance(case, tuple) else [case], marks=pytest.mark.release) for case in cases]


def pytest_addoption(parser):
    parser.addini("smoke_tests", "ids of the quick tests that may start processes", type="linelist")


def pytest_configure(config):
    for line in (
        "processes: starts processes, and is therefore slow unless it is a smoke test",
        "smoke: set on the `smoke_tests` of pyproject.toml",
        "slow: left out of `make test`; set by hand only on a test that computes for most of a second or longer",
        "release: slow, and left to `make test-release` instead of CI",
        "long: its module or class is among the longest of its tier, and therefore starts early",
    ):
        config.addinivalue_line("markers", line)
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    # An audit hook would see the same calls, but it slows down everything else, and cannot be removed.
    patch.setattr(subprocess.Popen, "__init__", _noting(subprocess.Popen.__init__, command_at=1))
    patch.setattr(multiprocessing.util, "spawnv_passfds", _noting(multiprocessing.util.spawnv_passfds, command_at=1))
    for name in ("system", "posix_spawn", "posix_spawnp"):
        patch.setattr(os, name, _noting(getattr(os, name), command_at=0))
    os.register_at_fork(before=lambda: _started.append("a fork"))


def _noting(start, command_at):
    @functools.wraps(start)
    def noted(*arguments, **options):
        command = arguments[command_at] if len(arguments) > command_at else options.get("args", "")
        words = [command] if isinstance(command, str | bytes | os.PathLike) else command
        line = " ".join(os.fsdecode(word) if isinstance(word, bytes) else str(word) for word in words)
        if Path(line.partition(" ")[0]).name not in _PROBES and _TRACKER not in line:
            _started.append(f"`{line[:200]}`")
        return start(*arguments, **options)

    return noted


@pytest.fixture(scope="session")
def processes():
    """A fixture that starts processes requests this one, and so declares the need for all of its tests."""


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    smoke = config.getini("smoke_tests")
    config.stash[COLLECTED] = {item.nodeid for item in items}
    for item in items:
        if "processes" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.processes)
        if item.nodeid in smoke:
            item.add_marker(pytest.mark.smoke)
        elif item.get_closest_marker("processes") or item.get_closest_marker("release"):
            item.add_marker(pytest.mark.slow)
    long_scopes = {item.parent for item in items if item.get_closest_marker("long")}
    items.sort(key=lambda item: (item.nodeid not in smoke, item.parent not in long_scopes))


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report):
    """Name a failed test at once, since a run that is cut off never prints its summary."""
    if report.failed and report.when == "call":
        return "failed", f"\nfailed: {report.nodeid}\n", "FAILED"
    return None


def pytest_terminal_summary(terminalreporter, config):
    """Report the cost of each file, since many short tests can cost more than the slowest ones."""
    if config.getoption("durations") is None:
        return
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.write_sep("=", f"slowest files, of {seconds.total():.0f}s in all processes")
    for file, total in seconds.most_common(_LISTED_FILES):
        terminalreporter.write_line(f"{total:7.1f}s {file}")


class _SmokeTogether(LoadScopeScheduling):
    """Gives all smoke tests to one process, so that only that one needs a server and zygotes."""

    def _split_scope(self, nodeid):
        return "smoke" if nodeid in self.config.getini("smoke_tests") else super()._split_scope(nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return _SmokeTogether(config, log) if config.getvalue("dist") == "loadscope" else None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup():
    _started.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """The check comes afterwards, because the code under test could swallow an error at the start of a process."""
    result = yield
    if _started and not (item.get_closest_marker("slow") or item.get_closest_marker("smoke")):
        pytest.fail(
            f"this quick test started {_started[0]} without declaring it. Mark it with `pytest.mark.processes`, "
            "or let the fixture that starts the process request the fixture `processes`",
            pytrace=False,
        )
    return result
