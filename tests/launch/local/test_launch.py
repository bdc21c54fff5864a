"""`anabranch launch` with programs that do not train: arguments, signals and exit statuses."""

import re
import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support import signalled, zygote
from tests.support.up import up

LAUNCH = [sys.executable, "-m", "anabranch", "launch"]
ECHO = [sys.executable, "-c", "import os, sys; print(*sys.argv[1:], os.environ['ANABRANCH_URL']); sys.exit(7)"]


@pytest.fixture(scope="module")
def url(processes, tmp_path_factory):
    with up(tmp_path_factory.mktemp("launch") / "run", "--tls") as run:
        yield run.url
        run.end()


def launch(*words):
    return zygote.run([*LAUNCH, *words], text=True, timeout=60)


def test_a_program_without_a_trainer_fails_clearly(url):
    done = launch(url, "--", sys.executable, "-c", "print('--name', 1)")
    assert (done.returncode, done.stdout) == (2, "--name 1\n")
    assert "started no Hugging Face or Lightning Trainer" in done.stderr


def test_a_missing_program_is_named(url):
    done = launch(url, "--", "no-such-program")
    assert (done.returncode, "cannot start 'no-such-program'" in done.stderr) == (2, True)


def test_a_script_whose_environment_has_an_older_release_is_told_to_upgrade_it(url, tmp_path):
    for package in ("anabranch", "wandb"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    # Without `site`, an editable installation cannot supply the missing package.
    (tmp_path / "train.py").write_text("import sitecustomize, wandb\n")
    done = launch(url, "--", sys.executable, "-S", str(tmp_path / "train.py"))
    assert done.returncode == 1
    assert "has an older Anabranch than `anabranch launch`: upgrade it there" in done.stderr


def test_the_exit_status_and_an_existing_sitecustomize_are_kept(url, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("STATUS = 7\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert (
        launch(
            url, "--", sys.executable, "-c", "import sitecustomize; raise SystemExit(sitecustomize.STATUS)"
        ).returncode
        == 7
    )


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_a_signal_reaches_the_program_and_its_death_is_passed_back(url, number):
    program = (
        f"import os, signal, time; signal.signal({number.value}, lambda *_: os.kill(os.getpid(), signal.SIGALRM)); "
        "print(flush=True); time.sleep(60)"
    )
    command = [*LAUNCH, url, "--", sys.executable, "-c", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        process.stdout.readline()
        process.send_signal(number)
        assert process.wait(60) == -signal.SIGALRM


@pytest.mark.parametrize("dashes", [[], ["--"]])
def test_everything_after_the_programs_name_is_the_programs(url, dashes):
    own = ["--name", "python", url, "--own-data", "--label=x", "--max-upload", "20Mbit"]
    done = launch(*own, *dashes, *ECHO, "--epochs", "1", "--name", "b", "--", "--help")
    assert done.returncode == 7, done.stderr
    assert done.stdout.startswith("--epochs 1 --name b -- --help rediss://")
    assert "max_upload=20Mbit" in done.stdout


@pytest.mark.parametrize(
    ("pattern", "wrong", "complaint"),
    [("//:", "//:x", "password"), (r"cert=.{4}", "cert=0000", "certificate"), ("run=run", "run=x", "no run 'x'")],
)
def test_a_wrong_url_is_reported_in_one_line_before_the_program_starts(url, pattern, wrong, complaint):
    wait = ["--wait-s=0"] if "run" in wrong else []  # The others are not worth waiting for.
    done = launch(re.sub(pattern, wrong, url), *wait, *ECHO)
    [line] = done.stderr.splitlines()
    assert (done.returncode, done.stdout, complaint in line) == (2, "", True), line


@pytest.mark.processes
def test_a_host_that_is_down_is_awaited_for_a_limited_time(tmp_path):
    with up(tmp_path / "run") as run:
        run.end()
    done = launch(run.url, "--wait-s=1", *ECHO)
    waiting, failure = done.stderr.splitlines()
    assert (done.returncode, "waiting up to 1 s" in waiting, "Gave up after 1 s" in failure) == (2, True, True)
    with subprocess.Popen([*LAUNCH, run.url, *ECHO], stderr=subprocess.PIPE, text=True) as process:
        assert "waiting up to" in process.stderr.readline()
        with up(tmp_path / "run") as run:
            assert process.wait(60) == 7
            run.end()


@pytest.mark.release
def test_a_preemption_notice_terminates_the_program(url, tmp_path):
    class Metadata(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"TRUE" if (tmp_path / "ready.0").exists() else b"FALSE")

    with HTTPServer(("127.0.0.1", 0), Metadata) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            cloud = f"gcp=http://127.0.0.1:{server.server_port}"
            done = launch(url, "--spot", cloud, sys.executable, signalled.__file__, str(tmp_path))
        finally:
            server.shutdown()
    assert (done.returncode, done.stdout) == (-signal.SIGTERM, "work sent\n")
    assert "gcp is preempting this machine" in done.stderr


def test_a_standalone_torchrun_does_not_wait_for_kubeflows_other_pods(url, monkeypatch):
    for name, value in {"NNODES": "2", "NODE_RANK": "1", "MASTER_ADDR": "127.0.0.2", "MASTER_PORT": "29500"}.items():
        monkeypatch.setenv(f"PET_{name}", value)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    done = launch(url, "--", *torchrun, "--no-python", "sh", "-c", "echo $RANK of $WORLD_SIZE")
    assert done.stdout == "0 of 1\n"
