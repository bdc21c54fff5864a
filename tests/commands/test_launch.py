"""`anabranch launch` with programs that do not train: arguments, signals and exit statuses."""

import signal
import subprocess
import sys

import pytest

LAUNCH = [sys.executable, "-m", "anabranch", "launch"]
NOBODY = "redis://127.0.0.1:1/0?run=x"  # for programs that never join


def launch(*program, **options):
    return subprocess.run([*LAUNCH, NOBODY, "--", *program], capture_output=True, text=True, timeout=60, **options)


def test_a_program_without_a_trainer_fails_clearly():
    done = launch(sys.executable, "-c", "print('--name', 1)")
    assert (done.returncode, done.stdout) == (2, "--name 1\n")
    assert "started no Hugging Face or Lightning Trainer" in done.stderr


def test_a_missing_program_is_named():
    done = launch("no-such-program")
    assert (done.returncode, "cannot start 'no-such-program'" in done.stderr) == (2, True)


def test_the_exit_status_and_an_existing_sitecustomize_are_kept(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("STATUS = 7\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert (
        launch(sys.executable, "-c", "import sitecustomize; raise SystemExit(sitecustomize.STATUS)").returncode == 7
    )


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_a_signal_reaches_the_program_and_its_death_is_passed_back(number):
    program = (
        f"import os, signal, time; signal.signal({number.value}, lambda *_: os.kill(os.getpid(), signal.SIGALRM)); "
        "print(flush=True); time.sleep(60)"
    )
    command = [*LAUNCH, NOBODY, "--", sys.executable, "-c", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        process.stdout.readline()
        process.send_signal(number)
        assert process.wait(60) == -signal.SIGALRM
