"""A real Python with the start-up hook seeks files in a worker's folder, and the launcher compares them."""

from __future__ import annotations

import os

import pytest

from anabranch.errors import MachineFailed
from anabranch.launch.ssh.remote import inventory, sought
from tests.support.planned_launch import write

pytestmark = pytest.mark.processes

JOIN = "from anabranch.hook import marks; marks.note_join(PLACE); import time; time.sleep(0.02)\n"


@pytest.fixture
def lab(worker):
    names = [f"set/{number}.{kind}" for number in range(40) for kind in ("png", "txt")]
    write(worker.root, *names, "data/rows.csv", "part-1.csv", "part-2.csv", "notes.csv", "local.py", "../more/1.png")
    write(worker.root, ".gitignore", text="3?.txt\ndata\npart-2.csv\nnotes.csv\nlocal.py\n*runs\n")
    write(worker.root, "set/prepare.py", "mlruns/1/last.pt", "../tries/1/net.pt")
    write(worker.root, ".env", text="RATE=0.1\n")
    write(worker.root, "local.py", text="RATE = 0.1\n")
    return worker.root


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        ("os.path.isfile('set/31.txt')", "--send set/31.txt"),
        ("[Path(f'set/{n}.txt').exists() for n in range(99, 0, -1)]", "--send set"),
        ("glob.glob('**/*.txt', recursive=True)", "--send set"),
        ("list(Path('data').iterdir())", "--send data"),
        ("os.access('data/rows.csv', os.R_OK)", "--send data"),
        ("os.listdir('set')", "--send set"),
        ("glob.glob('s*/31.txt')", "--send set/31.txt"),
        ("os.path.exists('mlruns/1/last.pt')", "--send mlruns"),
        (
            "os.path.isdir('../more') or (os.mkdir('../more'), open('../more/1.png', 'w').write('y'))",
            "--send HOME/more/1.png",
        ),
        ("os.path.isdir('../tries/1') or os.makedirs('../tries/1')", "--send HOME/tries"),
        ("import pyarrow.dataset; pyarrow.dataset.dataset('data', schema=pyarrow.schema([]))", "--send data"),
        ("os.listdir()", "--send part-2.csv"),
        ("list(os.walk('../more'))", "--send HOME/more/1.png"),
        ("try: import local\nexcept ImportError: pass", "--send local.py"),
        ("try: open('.env')\nexcept OSError: pass", "--send .env"),
        ("os.path.exists('notes.csv') or open('notes.csv', 'w').write('y')", "--send notes.csv"),
        (
            "os.getenv('MY_RATE'); os.path.isdir('../more'); os.listdir('data')",
            "--send data --send HOME/more --env MY_RATE",
        ),
    ],
)
def test_whatever_a_script_seeks_in_vain_gets_one_complete_remedy(worker, lab, home, code, remedy):
    worker.start("1", unsent_variables=["MY_RATE", "OTHER"])
    worker.run(code)
    assert f"Add `{remedy.replace('HOME', str(home))}`" in worker.problem()
    sent = [word.replace("HOME", str(home)) for word in remedy.split(" --env")[0].split()[1::2]]
    worker.start("2", **{"ignored" if "walk" in code else "sent": sent})
    worker.run(code)
    assert worker.problem() == ""


@pytest.mark.parametrize(
    "save",
    [
        "open(cache, 'w').write('old rows')",
        "open(cache + '.part', 'w').write('old rows'); os.replace(cache + '.part', cache)",
        pytest.param("import torch; torch.save('old rows', cache)", marks=pytest.mark.slow),
    ],
)
def test_a_cache_that_an_earlier_launch_has_left_outside_the_project_stops_a_changed_one(
    worker, lab, tmp_path, monkeypatch, save
):
    machine_home = tmp_path / "machine/home"
    machine_home.mkdir(parents=True)
    code = f"cache = os.path.expanduser('~/features.pt')\nif not os.path.exists(cache): {save}\nopen(cache)"
    users_cache = os.path.expanduser("~/features.pt")

    def problem_of(launch, **options):
        worker.start(launch, **options)
        with monkeypatch.context() as patch:
            patch.setenv("HOME", str(machine_home))
            worker.run(code)
            return worker.problem()

    assert problem_of("1") == ""
    assert problem_of("2") == "", "the same launch may use its cache"
    write(lab, "part-1.csv", text="corrected rows")
    for launch in "34":
        assert f"has read {users_cache}, which an earlier launch with other files" in problem_of(launch)
    assert problem_of("5", ignored=[users_cache]) == ""
    (machine_home / "features.pt").unlink()
    assert [problem_of("6"), problem_of("7")] == ["", ""]


def test_habits_of_scripts_and_libraries_raise_no_alarm(worker, lab):
    write(lab, ".env", text="MY_TOKEN=0123456789\n")
    write(lab, "../.config/tool/Arial.ttf")
    worker.start("1", unsent_variables=["MY_RATE"])
    worker.run(f"""
import importlib.metadata, pickle, shutil
list(importlib.metadata.distributions()), os.environ.copy(), os.path.exists('.env'), os.path.exists('nowhere')
assert len(glob.glob('set/*.png')) == len(list(Path().rglob('*.png'))) == 40
os.path.exists('data/rows.csv') or Path('data/rows.csv').write_text('x')
os.makedirs('../more/logs/today'), os.path.exists('../.config/tool/Arial.ttf')
Path('local.py').resolve(), shutil.copy('.gitignore', 'set/31.txt')
import safetensors; safetensors.safe_open | None
os.remove('part-1.csv'), os.path.exists('part-1.csv')
assert pickle.loads(pickle.dumps([os.stat, open])) == [os.stat, open] and os.stat in os.supports_dir_fd
{JOIN.replace("PLACE", repr(worker.place))}
shutil.copy2('.gitignore', 'notes.csv')
""")
    assert worker.problem() == ""


def test_a_script_sees_the_names_of_ignored_runs_and_any_reader_of_one_is_noticed(worker, lab):
    write(lab, "runs/try1/best.pt", "runs/all.log", text="private")
    assert not [name for name in worker.start("1") if "runs" in name]
    assert worker.run("open('runs/all.log', 'a').write('new'); print(os.listdir('runs/try1'))") == "['best.pt']\n"
    assert ((worker.project / "runs/all.log").read_text(), worker.problem()) == ("new", "")
    worker.run("open('runs/try1/best.pt')", status=2)
    assert "Add `--send runs`" in worker.problem()
    worker.start("2")
    worker.run("os.system('cat runs/try1/best.pt >/dev/null')")
    keeps_access_times = (worker.project / "runs/try1/best.pt").stat().st_atime > 1.1e9
    assert bool(worker.problem()) == keeps_access_times


def test_a_script_that_appends_to_shared_data_changes_only_its_own_copy(worker):
    write(worker.root, "rows", text="x" * 2_000_000)
    worker.start("1")
    worker.run("open('rows', 'a').write('y')")
    assert worker.written() == {"rows": (2_000_001, False)}
    assert worker.start("2") == []


def test_whatever_a_script_writes_outside_its_project_is_recorded(worker, tmp_path):
    write(tmp_path, "disk/somebody else's")
    worker.start("1")
    worker.run(f"""
os.chdir({str(tmp_path / "disk")!r})
open('vocabulary.json', 'w').write('x')
os.makedirs('run'); os.system('echo x >run/final.onnx')
os.system(f'echo x >{{os.getcwd()}}/model.gguf')
os.makedirs('.cache/torch'); open('.cache/torch/download', 'w').write('x')
""")
    found = inventory.take(worker.place, "1", "", [])["outside"]
    assert found == [f"{tmp_path}/disk/{name}" for name in ("model.gguf", "run/final.onnx", "vocabulary.json")]


@pytest.mark.parametrize(
    ("theirs", "problem"),
    [
        ({"1.row": "a", "2.row": "b", "index.pkl": "c"}, ""),
        ({"1.row": "a"}, "lacks 2.row"),
        ({"1.row": "a", "2.row": "c"}, "differs in 2.row"),
        ({"1.row": "a", "2.row": "b", "3.row": "c"}, "also has 3.row"),
    ],
)
def test_a_machines_own_copy_is_used_only_if_it_is_equal_or_accepted(worker, home, monkeypatch, theirs, problem):
    for top, files in (("set", {"1.row": "a", "2.row": "b"}), ("there/set", theirs)):
        for name, text in files.items():
            write(home / top, name, text=text)
            os.utime(home / top / name, (len(top), len(top)))
    [copy] = sought.copies([str(home / "there/set")]).values()
    monkeypatch.setattr(sought, "copies", lambda paths: dict.fromkeys(paths, copy))
    if problem:
        with pytest.raises(MachineFailed, match=problem):
            worker.start("1", f"--data={home}/set")
    assert worker.start("2", f"--data={home}/set", ignored=["~/set"]) == ["train.py"]
    assert len(worker.start("3", f"--data={home}/set", trust=True)) == (2 if problem else 0)

    worker.start("4")  # No setting names it now, so only the script's notes can show the difference.
    worker.run(f"os.listdir({str(home / 'there/set')!r})")
    monkeypatch.setattr(sought, "_counterpart", lambda _, path: path.replace("/there/", "/"))
    assert bool(worker.problem()) == bool(problem)


def test_a_compiled_model_may_read_a_variable(worker):
    worker.start("1", unsent_variables=["MY_RATE"])
    code = "import torch\n"
    code += "scale = lambda x: x * float(os.environ.get('MY_SCALE', '2')) * len(os.getenv('HOME')[:1])\n"
    code += "print(torch.compile(scale, backend='eager', fullgraph=True)(torch.ones(1)).item())"
    assert worker.run(code) == "2.0\n"
    assert worker.problem() == ""


def test_what_anabranch_itself_reads_is_not_taken_for_the_scripts(worker, lab):
    write(lab, "runs/best.pt")
    write(lab, "job.json", text='{"unused": "data/rows.csv", "save_to": "runs/best.pt"}')
    worker.start("1")
    code = JOIN.replace("PLACE", repr(worker.place))
    code += "from anabranch.identity import inputs; from anabranch.hook.options import files_seen\n"
    code += "open('job.json').read(); print(*(Path(one).name for one in files_seen().read if '/gpu1/' in one))\n"
    code += "inputs.inputs_of([], ['unused', 'save_to'], {})"
    assert worker.run(code) == "job.json\n"
    assert worker.problem() == ""
