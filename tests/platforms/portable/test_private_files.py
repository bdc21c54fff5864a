"""Each worker in one folder sees what the script sees alone, and only the first changes the user's files."""

import subprocess
import sys

import pytest

from anabranch.hook.options import LaunchOptions
from anabranch.hook.private_files import PrivateFiles

pytestmark = pytest.mark.processes

DRAWN = """
import bz2, glob, os, pathlib, random, shutil

def append(path, other):
    with open(path, "a") as file:
        file.write(other)

def create(path, other):
    open(path, "x").close()

ACTIONS = [
    append,
    create,
    lambda path, other: bz2.open(path + ".bz2", "w").close(),
    lambda path, other: pathlib.Path(path).write_text(other),
    lambda path, other: pathlib.Path(path).read_text(),
    lambda path, other: pathlib.Path(path).touch(),
    lambda path, other: os.mkdir(path),
    lambda path, other: os.makedirs(path, exist_ok=True),
    lambda path, other: os.remove(path),
    lambda path, other: os.rmdir(path),
    lambda path, other: shutil.rmtree(path),
    lambda path, other: os.replace(path, other),
    lambda path, other: os.rename(path, other),
    lambda path, other: shutil.copy2(path, other),
    lambda path, other: (os.path.exists(path), os.path.isdir(path), pathlib.Path(path).is_file()),
    lambda path, other: sorted(os.listdir(path)),
    lambda path, other: sorted(glob.glob(path + "/**", recursive=True)),
    lambda path, other: sorted(map(str, pathlib.Path(path).rglob("*"))),
]
for seed in range(SEEDS):
    draws = random.Random(seed)
    for _ in range(25):
        tops = draws.choices([str(seed), f"../outside/{seed}"], k=2)
        paths = ["/".join([top, *draws.choices("abc", k=draws.randint(1, 2))]) for top in tops]
        action = draws.randrange(len(ACTIONS))
        try:
            print(seed, action, paths, ACTIONS[action](*paths))
        except OSError:
            print(seed, action, paths, "fails")
"""
NUMBERED = """
import os, sqlite3, torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

print(os.path.exists("../outside/last.pt"))
os.makedirs("runs", exist_ok=True)
folder = f"runs/{len(os.listdir('runs'))}"
os.mkdir(folder)
weights = {"worker": torch.tensor(int(os.environ["WORKER"]))}
torch.save(weights, "../outside/last.pt")
assert torch.load("../outside/last.pt", mmap=True) == weights
save_file(weights, f"{folder}/model.safetensors")
assert load_file(f"{folder}/model.safetensors") == weights
assert safe_open(f"{folder}/model.safetensors", "pt").get_tensor("worker") == weights["worker"]
sqlite3.connect(f"{folder}/metrics.db").execute("create table losses (loss)")
data = os.path.abspath("0/b")
os.chdir(folder)
print(folder, sorted(os.listdir()), open(data).read(), open("../../0/b").read())
"""
SEEDS = 40


def make_files(root):
    for folder in (root / top / str(seed) for top in ("project", "outside") for seed in range(SEEDS)):
        (folder / "a").mkdir(parents=True)
        (folder / "a/a").write_text("inner")
        (folder / "b").write_text("outer")
    (root / "temporary").mkdir()
    return root


def contents(root):
    paths = [
        path for top in ("project", "outside") for path in (root / top).rglob("*") if ".anabranch" not in path.parts
    ]
    return {path.relative_to(root): path.is_file() and path.read_bytes() for path in paths}


def own_folder(root, worker):
    folder = root / "project/.anabranch/gpus" / str(worker)
    folder.mkdir(parents=True, exist_ok=True)
    return str(folder)


def output_of(root, code, worker=None):
    folders = {} if worker is None else {"own_folder": own_folder(root, worker), "first_folder": own_folder(root, 0)}
    variables = LaunchOptions(str(root / "temporary/started"), **folders).environment("")
    variables |= dict.fromkeys(("TMPDIR", "LOCALAPPDATA"), str(root / "temporary")) | {"WORKER": str(worker)}
    command = [sys.executable, "-c", f"SEEDS = {SEEDS}\n{code}"]
    return subprocess.check_output(command, cwd=root / "project", env=variables, text=True).splitlines()


def test_drawn_actions_have_the_results_that_they_have_alone(tmp_path):
    alone = make_files(tmp_path / "alone")
    shared = make_files(tmp_path / "shared")
    before = contents(shared)
    expected = output_of(alone, DRAWN)

    assert output_of(shared, DRAWN, worker=1) == expected
    assert contents(shared) == before
    assert output_of(shared, DRAWN, worker=0) == expected
    assert contents(shared) == contents(alone) != before


def test_a_later_worker_neither_finds_nor_changes_what_the_first_has_saved(tmp_path):
    first = output_of(make_files(tmp_path), NUMBERED, worker=0)
    saved = contents(tmp_path)

    assert output_of(tmp_path, NUMBERED, worker=1) == first
    assert contents(tmp_path) == saved
    view = PrivateFiles(own_folder(tmp_path, 1), own_folder(tmp_path, 0))
    names = ["project/runs/0/metrics.db", "project/runs/0/model.safetensors", "outside/last.pt"]
    assert [view.script_path(str(file)) for file in view.written()] == [str(tmp_path / name) for name in names]
