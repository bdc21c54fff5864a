"""Whatever Anabranch attaches to a script's objects survives pickling, as a loader needs unless it forks."""

import copy
import json
import os
import pickle
import subprocess
import sys
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from anabranch.workers.common.patching import wrap
from tests.support.tiers import for_release
from tests.support.up import up


class Counter:
    def __init__(self):
        self.count = 0
        self.add_two = partial(self.add, 2)

    def add(self, number=1):
        self.count += number


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])  # noqa: S301
def test_a_copy_has_its_own_methods_back(duplicate):
    counter = Counter()
    with ExitStack() as stack:
        for name in ("add", "add", "add_two"):
            wrap(stack, counter, name, partial(lambda lock, original: None, threading.Lock()))
        other = duplicate(counter)
        for one in (counter, other):
            one.add()
            one.add_two()
    assert (counter.count, other.count) == (0, 3)


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["loop", *for_release("trainer", "share", "lightning")])
def test_a_script_trains_under_forkserver(tmp_path, kind):
    variables = {"ANABRANCH_TEST_MEETING": ".", "ANABRANCH_TEST_WORKERS": "1", "ANABRANCH_TEST_STEP_S": "0"}
    with up(tmp_path / "run") as run:
        launch = [sys.executable, "-m", "anabranch", "launch", run.url, "--"]
        script = [sys.executable, Path(__file__).with_name("train.py"), kind]
        subprocess.run([*launch, *script], cwd=tmp_path, env=os.environ | variables, check=True)
    assert json.loads((tmp_path / "out/result.json").read_text())["loss"] < 0.02
