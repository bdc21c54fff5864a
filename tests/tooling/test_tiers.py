"""A test's needs decide its tier, and a quick test cannot start a process unnoticed."""

import re
import sys

import pytest

from tests.support import tools
from tests.support.tiers import COLLECTED
from tests.support.wait import PATIENCE_S
from tests.support.zygote import ROOT, run

SUITE = """
import asyncio, contextlib, multiprocessing, os, subprocess
import pytest

@pytest.fixture(scope="module")
def host(processes): subprocess.run(["true"])

@pytest.fixture
def silent_host(): subprocess.run(["true"])

def test_plain(): pass

def test_probe(): subprocess.run(["uname"])

def test_smoke(host): subprocess.run(["true"])

@pytest.mark.processes
def test_marked(): subprocess.run(["true"])

def test_fixture(host): pass

@pytest.mark.release
def test_release(): subprocess.run(["true"])

class TestLong:
    def test_beside_long(self): pass

    @pytest.mark.long
    def test_long(self): pass

def test_undeclared_fixture(silent_host): pass

def test_undeclared_popen():
    with contextlib.suppress(BaseException): subprocess.run(args=["true", "word"])

def test_undeclared_shell(): os.system("true")

def test_undeclared_fork(): os.waitpid(os.fork() or os._exit(0), 0)

def test_undeclared_spawn(): (child := multiprocessing.get_context("spawn").Process(target=int)).start(); child.join()

def test_undeclared_asyncio():
    async def start(): await (await asyncio.create_subprocess_exec("true")).wait()
    asyncio.run(start())
"""


@pytest.fixture
def run_suite(processes, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_suite.py").write_text(SUITE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nsmoke_tests = test_suite.py::test_smoke\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "-v", str(tmp_path), "-m"]
    return lambda marks, *words: run([*command, marks, *words], cwd=ROOT, text=True, timeout=PATIENCE_S)


def outcomes(done):
    return dict(re.findall(r"::test_(\w+) (PASSED|FAILED|ERROR)", done.stdout))


def test_a_quick_test_fails_if_it_starts_a_process_without_declaring_it(run_suite):
    done = run_suite("not slow")
    undeclared = [f"undeclared_{way}" for way in ("fixture", "popen", "shell", "fork", "spawn", "asyncio")]
    passed = dict.fromkeys(["smoke", "plain", "probe", "beside_long", "long"], "PASSED")
    assert outcomes(done) == passed | dict.fromkeys(undeclared, "FAILED"), done.stdout + done.stderr
    assert list(outcomes(done))[:4] == ["smoke", "beside_long", "long", "plain"]
    assert "started `true word` without declaring it. Mark it with `pytest.mark.processes`" in done.stdout


@pytest.mark.parametrize("marks", ["slow and not release", "processes and not smoke"])
def test_a_mark_or_a_fixture_puts_a_test_into_the_slow_tier(run_suite, marks):
    assert outcomes(run_suite(marks)) == {"marked": "PASSED", "fixture": "PASSED"}


def test_a_release_test_counts_as_slow_and_its_file_is_timed(run_suite):
    done = run_suite("slow and release", "--durations=1")
    assert outcomes(done) == {"release": "PASSED"}
    assert re.search(r"slowest files, of \d+s in all processes =+\n +\d+\.\ds \S*test_suite.py\n", done.stdout)


def test_each_tier_installs_only_its_own_tools(monkeypatch):
    monkeypatch.setattr(tools, "TOOLS", dict.fromkeys(tools.TOOLS, lambda: None))
    in_ci = {*tools.missing("quick"), *tools.missing("slow")}
    assert "openssh-server" in in_ci
    assert not in_ci & {"slurm-wlm", "kubernetes-server", "llama.cpp", *tools.APART}
    assert in_ci | set(tools.missing("release")) == set(tools.missing("all"))
    assert set(tools.TOOLS) - set(tools.missing("all")) == set(tools.missing("windows"))


def test_the_smoke_tests_exist_and_are_few(pytestconfig):
    """A renamed test would otherwise leave the quick tier unnoticed."""
    smoke = pytestconfig.getini("smoke_tests")
    assert 0 < len(smoke) <= 12
    assert [test for test in smoke if not (ROOT / test.partition("::")[0]).is_file()] == []
    if pytestconfig.args_source == pytestconfig.ArgsSource.TESTPATHS:  # The whole suite was collected.
        assert set(smoke) - pytestconfig.stash[COLLECTED] == set()
