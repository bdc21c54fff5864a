"""Under every front end, one worker makes the job's pushes, and all scripts get the id of one run."""

from pathlib import Path

import pytest

from tests.support.tiers import for_release
from tests.support.training import hub_stand_in

SCRIPT = Path(hub_stand_in.__file__).with_name("pushing_script.py")
PUSHES = {"loop": ["epoch 0", "epoch 1", "epoch 2"], "share": ["by the writer"], "trainer": []}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("front_end", ["loop", *for_release("share", "trainer")])
def test_each_push_is_made_once_and_no_run_is_opened_twice(machines, front_end):
    folder = machines.folder
    machines.options = ["--ignore=MACHINE"]
    for name in "ab":
        machines.run(
            name, [str(SCRIPT), front_end], "mean" if front_end == "loop" else "", {"NOTES": str(folder)}, folder
        )
        machines.until((folder / f"{name}.trains").exists, f"{name} trains")
    machines.all_succeed()
    commits = hub_stand_in.commits(folder / "hub")
    assert [message for message, _ in commits] == [*PUSHES[front_end], "the end"], machines.logs()
    assert [file.stem.encode() for file in folder.glob("*.sender")] == [commits[-1][1]["sender"]]
    [test_loss] = folder.glob("mlruns/*/*/metrics/test_loss")
    assert len(test_loss.read_text().splitlines()) == 1
    [run] = {file.parent.name for file in folder.glob("mlruns/*/*/meta.yaml")} - {test_loss.parents[1].name}
    assert [(folder / f"{name}.run").read_text() for name in "ab"] == [run, run]
