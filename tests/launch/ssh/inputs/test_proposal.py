"""Which paths a command and its settings propose, and that none travels without the user's approval."""

from __future__ import annotations

import json
import os
import random

import pytest
from typer.testing import CliRunner

from anabranch.cli import app, approval
from anabranch.errors import UsageError
from anabranch.launch.ssh import preparation
from anabranch.launch.ssh.inputs import proposal, settings_text
from anabranch.launch.ssh.packaging import file_choice
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.packaging.secret_files import WithheldSecrets
from tests.support.planned_launch import planned, write

PICTURES = "Bilder/größe 1"


def propose(home, *words, **options):
    return proposal.propose(ProjectFolders(home / "lab"), words, ["gpu1"], **options)


def proposed(home, *words, **options):
    """Return each path below the home, with whether it is an output."""
    return {os.path.relpath(named.path, home): named.is_output for named in propose(home, *words, **options).paths}


def traveling(home, inputs, **options):
    project = file_choice.choose(home / "lab", ["python"], inputs=inputs, **options)
    return {name.removeprefix(f"{home}/") for name in project.files.keys() - project.placeholders}


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "ending"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", "# old = '~/other'\n[[sets]]\n  image_dir = '@' # it's here\n"),
        ("a.yaml", "sets:\n  - folder: @  # ~/other\n"),
        ("a.yaml", "sets:\n- @\n"),
        ("a.yml", "top: ~/Bilder/größe\nsets: !custom\n  train: ['${top} 1']\n"),
        ("a.yaml", "train: ${oc.env:HOME}/Bilder/größe 1/*.png\n"),
        ("a.yaml", "größe: 1\nfolder: &top @\nagain: *top\n"),
        ("a.yaml", "top: ~/Bilder/größe\ntrain: !ref <top> 1\n"),
        ("a.yaml", 'train: "~/Bilder/gr\\xF6\\xDFe\\\n  \\ 1"\n'),
        ("a.yaml", "train: >-\n  @\n"),
        ("a.yaml", "overrides:\n- data.root=@\n"),
        ("a.yaml", "{% if large %}\ntrain: &top @\n{% endif %}\n"),
        ("a.txt", "# ~/other\n" + "".join(f"@/{number}.png 3 red hat\n" for number in range(10))),
        ("a.scp", "".join(f"clip{number} sox @/{number}.png -t wav - |\n" for number in range(10))),
        ("a.scp", "".join(f"clip{number} @/{number}.png:17\n" for number in range(10))),
        ("a.json", '{ // "~/other"\n "sets":[{"path":"@",},]'),
        ("a.json", '{"path": "~/Bilder/gr\\u00f6\\u00dfe 1/"}'),
        ("a.ini", "[data]\nroot = ../Bilder/größe 1\n"),
        ("a.ini", "[DEFAULT]\nTop = ~/Bilder/größe\n[data]\nroot:%(Top)s 1 ; ~/other\n"),
        ("a.cfg", '[paths]\ntrain = ["@", "none"]\n'),
        ("a.toml", 'root = """\n~/Bilder/\\\n  größe 1"""\n'),
        ("a.json", '{"@": {"caption": "a hat"}}'),
        ("a.py", '"""\nOnce "~/other".\n"""\nroot: str = ("~/Bilder/"\n  "größe 1")\n'),
        ("a.py", 'def load(number, *, split):\n  return open(f"@/{number}.png")\n'),
        ("a.sh", 'DATA="$HOME/Bilder/größe 1"\npython train.py --data "$DATA"\n'),
        ("a.py", 'parser.add_argument("--data", type=str, default="@")\n'),
        ("a.csv", "file,label\n" + "".join(f"@/{number}.png,other\n" for number in range(10))),
    ],
)
def test_a_path_is_found_in_settings_as_people_save_them(home, name, text, encoding, ending):
    write(home, "other/a", *(f"{PICTURES}/{number}.png" for number in range(10)))
    (home / "lab" / name).write_bytes(text.replace("@", str(home / PICTURES)).replace("\n", ending).encode(encoding))
    write(home, "lab/job.json", text=json.dumps({"next": name, "itself": "job.json"}))
    assert proposed(home, "tool", "--config=job.json") == {PICTURES: False}


@pytest.mark.parametrize(("name", "text"), [("a.yaml", "train: ~/sets/day=7\n"), ("a.txt", "~/sets/day=7 300 2\n")])
def test_a_partitions_folder_is_proposed(home, name, text):
    write(home, "sets/day=7/a")
    write(home, f"lab/{name}", text=text)
    assert proposed(home, "tool", name) == {"sets/day=7": False}


@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "Scans\nid;folder\n1;@\n"), ("a.tsv", "1\t@\n"), ("a.ini", "[data]\nroot = @\n")]
)
def test_a_comma_may_belong_to_a_path(home, name, text):
    write(home, "Doe, Jane/a", "Doe/private")
    write(home, f"lab/{name}", text=text.replace("@", "~/Doe, Jane"))
    assert proposed(home, "tool", name) == {"Doe, Jane": False}


@pytest.mark.parametrize(
    "text",
    [
        'add_argument("--output", "-o", help="where", default="~/run")',
        'output_dir: Path = Path("~/run")',
        'settings = {"output_dir": "~/run", **others}',
        'def main(steps, output_dir="~/run", *, seed): pass',
    ],
)
def test_a_scripts_output_is_known_by_its_name(home, text):
    write(home, "lab/a.py", text=text)
    assert proposed(home, "python", "a.py") == {"run": True}


def test_a_path_keeps_the_escapes_of_its_file(home):
    write(home, "größe/a")
    write(home, "lab/a.json", text=json.dumps({"data": "~/größe"}))
    assert propose(home, "tool", "a.json").spellings == {r"~/gr\u00f6\u00dfe": f"{home}/größe"}


def test_no_settings_file_crashes_or_stalls_a_launch(home):
    lab = home / "lab"
    os.mkfifo(lab / "pipe.yaml")
    (lab / "loop.yaml").symlink_to("loop.yaml")
    (lab / "folder.json").mkdir()
    with (lab / "huge.json").open("wb") as file:
        file.truncate(1 << 36)
    size = 2 * settings_text.MAX_READ_BYTES
    texts = [
        "[" * size,
        "a" * size,
        "a: ${b}${b}\nb: ${a}${a}",
        '"path": "/\\u0000 \\ud800"',
        "out: /tmp/" + "x" * 900,
    ]
    draw = random.Random(0)
    texts += ["".join(draw.choices([*"\"'\\:=${}[]/~.#\n -é*", "path", "out"], k=300)) for _ in range(30)]
    for number, text in enumerate(texts):
        (lab / f"{number}.yaml").write_text(text)
    (lab / "bytes.toml").write_bytes(b"\xff\xfe" + draw.randbytes(999))
    found = propose(home, "tool", *os.listdir(lab))
    assert not [named for named in found.paths if not named.is_output]


def test_keys_the_home_and_the_system_are_never_proposed_even_through_a_link(home):
    write(home, ".ssh/config", ".bashrc", "env/pyvenv.cfg", "env/data.txt", ".cache/huggingface/token")
    (home / "lab/data").symlink_to(home / ".ssh")
    paths = [
        "~",
        "..",
        "/",
        "/tmp",
        "/etc/passwd",
        "~/.ssh/config",
        "~/.bashrc",
        "./data",
        "~/env/data.txt",
        "~/.cache",
    ]
    write(home, "lab/job.json", text=json.dumps({"path": paths, "output": [*paths, "~/.ssh/new", "/no/such/disk"]}))
    assert proposed(home, "tool", "job.json") == {}


def test_ignored_labels_and_earlier_runs_are_proposed_but_no_other_ignored_folder(home):
    write(
        home / "lab",
        "set/images/a/1.png",
        "set/labels/a/1.txt",
        "private/1.csv",
        "runs/train/best.pt",
        "data/last.pt",
    )
    write(home, "lab/.gitignore", text="*.txt\nprivate\nruns\ndata\n")
    write(home, "lab/set.yaml", text="train: set/images/a\nmode: private\n")
    assert proposed(home, "tool", "data=set.yaml") == {"lab/set/labels/a": False, "lab/runs": True}
    assert proposed(home, "tool", "data=set.yaml", has_own_data=True, ignored=["runs"]) == {}


def test_only_the_tools_own_exported_paths_are_proposed(home, monkeypatch):
    write(home, "raw/1", "results/1", "taxes/1")
    for name in ("segNet_raw", "segNet_results", "OFFICE_taxes"):
        monkeypatch.setenv(name, str(home / name.partition("_")[2]))
    assert proposed(home, "segNetv2_train", "2d") == {"raw": False, "results": True}
    assert [name for name in propose(home, "segNetv2_train").variables if "TORCH" not in name] == [
        "segNet_raw",
        "segNet_results",
    ]


def test_an_output_that_the_command_replaces_is_not_proposed(home):
    write(home, "lab/job.yaml", text="output_dir: ~/unused\nlogger:\n  log_dir: ${output_dir}/logs\n")
    assert proposed(home, "tool", "job.yaml", f"output_dir={home}/run") == {"run": True}


def test_neither_an_ignored_part_nor_the_content_of_an_output_travels_with_an_approval(home):
    write(home, "set/1.png", "set/private/1.png", "run/idea.py")
    inputs = propose(home, "tool", "--data=~/set", "--output=~/run", ignored=["~/set/private"])
    inputs.approve()
    assert traveling(home, inputs) == {"train.py", "set/1.png"}


def test_a_list_with_a_folder_for_each_example_proposes_the_folder_above(home, monkeypatch):
    monkeypatch.setattr(proposal, "MAX_FILES", 5)
    names = [f"set/{number}/scan.nii" for number in range(6)]
    write(home, *names)
    write(home, "lab/scans.txt", text="".join(f"~/{name}\n" for name in names))
    assert proposed(home, "tool", "scans.txt") == {"set": False}


def test_a_command_that_only_names_a_checkpoint_gets_the_inputs_of_its_launch(home):
    write(home, "set/1.png", "lab/last.pt")
    planned(home / "lab", ["python", "--data=~/set"]).folder.add_delivered(["last.pt"])
    assert proposed(home, "python", "resume", "model=last.pt") == {"set": False}
    assert proposed(home, "python", "model=last.pt") == {}


def test_the_settings_of_ultralytics_lead_to_its_dataset_and_travel_without_the_login(home):
    write(home, "datasets/shoes/1.png", "datasets/private/1.png")
    settings = {"datasets_dir": str(home / "datasets"), "runs_dir": "runs", "api_key": "the login"}
    write(home, ".config/Ultralytics/settings.json", text=json.dumps(settings))
    write(home, "lab/set.yaml", text="path: shoes\n")
    inputs = propose(home, "yolo", "train", "data=set.yaml")
    inputs.approve()
    assert traveling(home, inputs) == {
        "train.py",
        "set.yaml",
        "datasets/shoes/1.png",
        ".config/Ultralytics/settings.json",
    }
    project = file_choice.choose(home / "lab", ["yolo"], inputs=inputs)
    project.copy_code(home / "lab", home / "snapshot")
    [copy] = (home / "snapshot").rglob("settings.json")
    assert json.loads(copy.read_text()) == settings | {"api_key": ""}


def test_the_rules_for_secrets_hold_outside_the_project_also_in_a_folder_that_was_clean(home, monkeypatch):
    labels = [f"set/labels/{number}.txt" for number in range(30)]
    write(home, *labels, "set/.env", ".ssh/config")
    write(home, labels[0], text="s3cret-value-1")
    (home / "set/notes").symlink_to(home / ".ssh/config")

    def sent():
        return traveling(home, None, sent=["~/set"], secrets=WithheldSecrets.of_this_machine(home, {}, ()))

    assert sent() == {"train.py", *labels}
    monkeypatch.setenv("MY_TOKEN", "s3cret-value-1")
    assert sent() == {"train.py", *labels[1:]}


# --- the approval -----------------------------------------------------------------------------------------


@pytest.fixture
def launch(home, monkeypatch):
    """Runs the command up to its plan, and returns its output and the files that would travel."""
    write(home, "set/1.png", "set/2.png", text="x" * 1000)
    write(home, "lab/job.yaml", text="data: ~/set\noutput_dir: ~/run\n")
    files = set()

    def begin(*_, inputs, **__):
        files.update(traveling(home, inputs))
        raise UsageError("planned")

    def run(*options, answer=""):
        files.clear()
        result = CliRunner().invoke(app, ["launch", *options, "--", "python", "train.py", "job.yaml"], input=answer)
        assert str(result.exception) == ("None" if "--dry-run" in options else "planned")
        return result.output, "set/1.png" in files

    monkeypatch.setattr(preparation, "begin", begin)
    return run


def test_a_path_travels_only_to_the_machines_for_which_it_was_approved(launch, home):
    said, travels = launch("--on=a,b")
    assert f"{home}/set (2 files, 2 kB), from job.yaml" in said
    assert not travels
    assert launch("--on=a,b", "--trust")[1]
    assert launch("--on=b") == ("", True)
    assert not launch("--on=b,c")[1]
    (home / "set").rename(home / "private")
    (home / "set").symlink_to("private")
    assert not launch("--on=b")[1]


def test_the_question_counts_hidden_files_and_names_where_links_lead(launch, home):
    write(home, "taxes/1.pdf", text="x" * 1000)
    (home / "set/.old").symlink_to(home / "taxes")
    assert f"(3 files, 3 kB, with links to {home}/taxes)" in launch("--on=a")[0]


def test_one_question_covers_the_saved_options_and_the_paths(launch, home, monkeypatch):
    monkeypatch.setattr(approval, "_has_terminal", lambda: True)
    assert not launch("--on=a", answer="\n")[1]
    write(home, "lab/anabranch.toml", text='on = ["a"]')
    said, travels = launch(answer="y\n")
    assert (said.count("[y/N]"), travels) == (1, True)
    assert launch()[1]


def test_a_dry_run_lists_what_would_travel_and_stay_but_approves_nothing(launch, home):
    write(home / "lab", ".env", "private/1.csv")
    write(home, "lab/.gitignore", text="private\n")
    travel, stay = (
        launch("--on=a", "--dry-run", "--trust")[0].split("These files would travel")[1].split("would stay")
    )
    assert f"{home}/set (2 files, 2 kB)" in travel
    assert "private/ (ignored" in stay
    assert ".env (a key" in stay
    assert not (home / "lab/.anabranch").exists()
    assert not launch("--on=a")[1]


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [(settings_text, "MAX_VALUES", 5), (settings_text, "MAX_READ_BYTES", 100), (proposal, "MAX_FILES", 3)],
)
def test_the_user_learns_that_a_list_of_paths_was_cut(launch, home, monkeypatch, module, limit, value):
    write(home, "lab/job.yaml", text="text: prose.txt\ndata: files.txt\n")
    write(home, "lab/prose.txt", text="and/or\n" * 20)
    write(home, "lab/files.txt", text="~/set/1.png\n" * 20)
    assert "not read all" not in launch("--on=a", "--trust")[0]
    monkeypatch.setattr(module, limit, value)
    assert "has not read all of files.txt. If the rest" in launch("--on=a")[0]


def test_a_packages_own_folder_in_the_cache_is_proposed(home):
    write(home, ".cache/chat/tokenizer/words.pkl", ".cache/tasks/other.bin", "lab/chat/__init__.py")
    write(home, "lab/chat/common.py", text="base = os.path.join(home, '.cache', 'chat')")
    write(home, "lab/tasks/__init__.py")
    [named] = propose(home, "python", "-m", "scripts.train").paths
    assert (named.path, named.spelling, named.is_approved) == (str(home / ".cache/chat"), "home", False)
