"""The learning rate follows the run's budget and its live settings."""

import pytest

from anabranch.errors import SpecError
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.schedule import Schedule
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.tasks.named import load_task


def test_the_schedule_ends_with_the_last_epoch_and_follows_changes(tmp_path):
    (tmp_path / "text.txt").write_text("river " * 2000)
    options = {"data": str(tmp_path), "context": 20, "lookback": 2, "total_tokens": 0}
    options |= {"learning_rate": 0.3, "final_learning_rate": 0.1}
    spec = parse_spec({"data": {"epochs": 2}, "task": {"options": options}})
    task = load_task(spec.task)
    schedule, total = Schedule(task, spec, MemberOptions()), 2 * 20 * len(task.dataset())
    assert [schedule.rate(spec, round(share * total)) for share in (0.05, 0.525, 1)] == pytest.approx([0.3, 0.2, 0.1])
    assert schedule.rate(spec.changed("data.epochs", 4), total // 10) == pytest.approx(0.3)
    assert schedule.rate(spec.changed("task.options.learning_rate", 0.01), total) == pytest.approx(0.01)


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        ("learning_rate", 0, "expected above 0, at most 1"),
        ("learning_rate", "low", "expected above 0, at most 1"),
        ("learning_rate", None, "expected above 0, at most 1"),
        ("total_tokens", 1.5, "expected a whole number"),
        ("total_tokens", float("inf"), "expected a whole number"),
        ("width", 8, "cannot change at run time"),
    ],
)
def test_a_value_that_would_end_the_workers_is_refused(option, value, message):
    with pytest.raises(SpecError, match=f"task.options.{option} = .*: {message}"):
        RunSpec().changed(f"task.options.{option}", value)
