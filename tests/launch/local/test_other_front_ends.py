"""A project's source tells whether its first optimizer steps are only a probe before a trainer or `share`."""

from types import SimpleNamespace

import pytest

from anabranch.hook import other_front_ends
from anabranch.hook.startup.sitecustomize import TRAINERS


@pytest.fixture
def is_used(monkeypatch):
    def search(*sources, imported=(), path="/project/train.py", names=None):
        run = {f"{path}{number}": source.encode() for number, source in enumerate(sources)}
        modules = dict.fromkeys(imported) | {"__main__": SimpleNamespace(__file__=f"{path}0", **names or {})}
        process = SimpleNamespace(anabranch_files=SimpleNamespace(run=run), modules=modules)
        monkeypatch.setattr(other_front_ends, "sys", process)
        return other_front_ends.is_used_by_project()

    return search


@pytest.mark.parametrize(
    "source",
    [
        "import anabranch\nwith anabranch.share(model, optimizer, loader) as job:",
        "session = anabranch.join(url, model)",
        "from anabranch import share",
        "from anabranch import (\n    UsageError,\n    Job,\n)",
        "import anabranch as ab",
    ],
)
def test_a_call_of_anabranch_counts_in_any_module(is_used, source):
    assert is_used("optimizer.step()", source)


@pytest.mark.parametrize("source", ["import anabranch", "step()  # anabranch.share(model)", "os.path.join(a, b)"])
def test_a_mere_mention_does_not_count(is_used, source):
    assert not is_used(source)


@pytest.mark.parametrize("library", TRAINERS)
def test_a_trainer_counts_only_if_it_is_imported_and_called(is_used, library):
    assert is_used("SFTTrainer(model).fit()", imported=[library])
    assert not is_used("SFTTrainer(model).train()")
    assert not is_used("# SFTTrainer(model).train()", imported=[library])
    assert not is_used("'Unlike Trainer(model), this is a loop.'", imported=[library])


def test_a_trainer_that_never_trains_does_not_count(is_used):
    function = "def tune(model):\n    Trainer().fit(model)\n"
    assert not is_used(function, imported=TRAINERS)
    assert is_used(function, "from helpers import tune", imported=TRAINERS)
    assert is_used(f"@app.command()\n{function}", imported=TRAINERS)
    assert not is_used("Trainer().predict(model)", imported=TRAINERS[1:])


@pytest.mark.parametrize(("bases", "counts"), [("", False), ("(nn.Module)", False), ("(pl.Trainer)", True)])
def test_a_projects_own_trainer_counts_only_if_it_extends_another(is_used, bases, counts):
    assert is_used(f"class MyTrainer{bases}: pass\nMyTrainer().train()", imported=TRAINERS) is counts


@pytest.mark.parametrize(("module", "counts"), [(TRAINERS[0], True), ("project.engine", False)])
def test_a_name_counts_by_the_class_that_it_stands_for(is_used, module, counts):
    kind = type("MyTrainer", (type("Trainer", (), {"__module__": module}),), {})
    names = {"engine": SimpleNamespace(MyTrainer=kind)}
    assert is_used("engine.MyTrainer().train()", imported=TRAINERS, names=names) is counts


def test_anabranchs_own_modules_do_not_count(is_used):
    assert not is_used("anabranch.share(model)", path=other_front_ends.__file__)


def test_a_process_without_the_hook_has_no_project():
    assert not other_front_ends.is_used_by_project()
