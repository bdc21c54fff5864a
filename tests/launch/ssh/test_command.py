"""How the launcher reads the user's command, variables and logins."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.launch.ssh.packaging import command, local_environment, variables
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.remote import runners
from tests.support.local_environments import environment


@pytest.mark.parametrize(
    ("typed", "tool", "program"),
    [
        ("uv run train.py --extra 1", "uv run", "python train.py --extra 1"),
        (
            "uv -q run --extra gpu --frozen -m lab.train -m",
            "uv -q run --extra gpu --frozen",
            "python -m lab.train -m",
        ),
        ("uv run -p 3.12 -- trl sft", "uv run -p 3.12", "trl sft"),
        ("poetry run python a.py", "poetry run", "python a.py"),
        ("/opt/bin/conda run -n lab --live-stream make", "/opt/bin/conda run -n lab --live-stream", "make"),
    ],
)
def test_a_tools_own_words_end_at_the_program(typed, tool, program):
    assert runners.split(shlex.split(typed)) == runners.ToolRun(tool.split(), program.split())


@pytest.mark.parametrize("typed", ["python run", "uv sync", "uv run", "conda activate run"])
def test_other_commands_stay_whole(typed):
    assert runners.split(typed.split()) is None


def test_leading_assignments_become_variables():
    assert command.split_variables(["env", "A=1", "B=x=y", "python", "C=3"]) == (
        {"A": "1", "B": "x=y"},
        ["python", "C=3"],
    )
    with pytest.raises(UsageError, match="only sets variables"):
        command.split_variables(["A=1"])


@pytest.mark.parametrize(
    ("typed", "starts_ranks"),
    [
        ("torchrun a.py", True),
        ("uv run accelerate launch a.py", True),
        ("python -m torch.distributed.run a.py", True),
        ("python a.py --backend accelerate", False),
    ],
)
def test_a_command_may_start_its_own_ranks(typed, starts_ranks):
    assert command.starts_its_own_ranks(typed.split()) == starts_ranks


def test_only_whole_paths_into_the_project_are_mapped(monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    names = command.names_of(Path("/home/me/lab"))
    text = "a=[/home/me/lab/x,~/lab] /home/me/lab2 /mnt/home/me/lab file:///home/me/lab"
    assert command.mapped(text, names, r"/r\1") == r"a=[/r\1/x,/r\1] /home/me/lab2 /mnt/home/me/lab file:///r\1"


def test_outputs_are_known_by_their_options():
    words = "--output_dir a --save-path=b trainer.default_root_dir=c -o d --ckpt_dir e"
    inputs = "--data_dir f --save_steps 5 --resume g --held_out h --ckpt_dir /i"
    outputs, others = command.split_outputs(f"{words} {inputs}".split())
    assert (outputs, " ".join(others)) == (["a", "b", "c", "d", "e"], inputs)


@pytest.mark.parametrize(
    ("wrapper", "asked"),
    [
        ("source .venv/bin/activate\npython a.py", "{root}/.venv/bin/python"),
        ('. "$HERE/.venv/bin/activate"', "{root}/.venv/bin/python"),
        ("source ~/envs/lab/bin/activate", "{root}/envs/lab/bin/python"),
        ("${HOME}/envs/lab/bin/python a.py", "{root}/envs/lab/bin/python"),
        ("cd src && uv run --extra gpu a.py $ARGS", "uv run --extra gpu python"),
        ("conda activate lab\npython a.py", "conda run -n lab python"),
        ("# source .venv/bin/activate\npython a.py", "{root}/bin/python"),
    ],
)
def test_the_environment_that_a_wrapper_activates_is_found(tmp_path, monkeypatch, wrapper, asked):
    for name in ("bin/uv", "bin/conda", "bin/python", ".venv/bin/python", "envs/lab/bin/python"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch(0o755)
    for name in (".venv", "envs/lab"):
        (tmp_path / name / "pyvenv.cfg").touch()
    (tmp_path / "run.sh").write_text(wrapper)
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path / "bin"), "HOME": str(tmp_path)})
    described = []
    monkeypatch.setattr(local_environment, "describe", lambda words, _: described.append(words) or environment())
    local_environment.find(ProjectFolders(tmp_path), ["bash", "run.sh"], {})
    assert described == [asked.format(root=tmp_path).split()]


# --- settings and logins ----------------------------------------------------------------------------------


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    return tmp_path


def test_a_services_settings_travel_but_not_its_secrets_or_folders(home):
    settings = {"WANDB_PROJECT": "p", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1", "MLFLOW_EXPERIMENT_NAME": "e"}
    secrets = {"COMET_API_KEY": "k", "MLFLOW_TRACKING_URI": "https://me:password@example.org"}
    os.environ.update(settings | secrets | {"HF_HOME": "/cache", "WANDB_DIR": "", "AWS_SECRET_ACCESS_KEY": "s"})
    (home / "wandb").mkdir()
    (home / "wandb/settings").write_text("[default]\nmode = offline\nproject = overruled\napi_key = k\n")
    assert variables.service_settings(home) == settings | {"WANDB_MODE": "offline"}
    assert variables.service_logins() == sorted(secrets)


def test_stored_logins_are_found_and_never_stored_again(home):
    (home / ".cache/huggingface").mkdir(parents=True)
    (home / ".cache/huggingface/token").write_text("hf_made_up\n")
    (home / ".netrc").write_text("default login me password other\n")
    assert variables.service_logins() == ["HF_TOKEN"]
    (home / ".netrc").write_text("machine api.wandb.ai login user password made_up\n")
    assert [variables.value_of(name) for name in variables.service_logins()] == ["hf_made_up", "made_up"]
    assert variables.named(["HF_TOKEN"]) == {"HF_TOKEN": None}
    assert variables.assigned({"LR": "1", "MY_TOKEN": "made up"}) == {"LR": "1", "MY_TOKEN": None}
    assert variables.value_of("MY_TOKEN") == "made up"
