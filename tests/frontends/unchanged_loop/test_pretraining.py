"""The habits of scripts that pre-train a language model, with default settings."""

from types import SimpleNamespace

import pytest
import torch

from anabranch.errors import DatasetMismatch
from anabranch.frontends.unchanged_loop.membership.data_check import DataCheck
from anabranch.identity.disclosure.schema import check_fact
from anabranch.workers.sampling.examples import BatchSample
from tests.frontends.unchanged_loop.conftest import with_local_steps
from tests.support.tiers import for_release
from tests.support.training.unchanged_loops import Rows

pytestmark = pytest.mark.timeout(300)


def write_rows(machines, folder, seed):
    rows = Rows(1600, seed)
    (machines.folder / folder).mkdir()
    torch.save((rows.inputs, rows.labels), machines.folder / folder / "rows.pt")


def final_weights(machines, name):
    machines.ends(name)
    return machines.notes(name, "weights")[-1]


def test_a_loop_that_fetches_early_and_keeps_its_loss_in_an_attribute_is_divided(machines):
    machines.together("fetches_early", loss="", a={"meets_at": 5}, b={"meets_at": 5})
    expected = pytest.approx(final_weights(machines, "alone"), rel=1e-4)
    assert final_weights(machines, "a") == final_weights(machines, "b") == expected
    assert machines.share_of_examples() < 1.3


@with_local_steps
@pytest.mark.parametrize("script", ["token_loop", *for_release("token_trainer")])
def test_a_language_model_from_scratch_gets_the_orthogonal_outer_step(machines, script):
    for name in "ab":
        machines.run(name, ["-m", f"tests.support.training.{script}"], "", {"NOTES": str(machines.folder)})
    machines.all_succeed()
    assert "the merges take the orthogonal outer step" in machines.host.log.read_text()


def test_a_script_that_resumes_from_a_checkpoint_of_the_running_job_returns_to_it(machines):
    write_rows(machines, "first", 0)
    machines.together("resumes", loss="", a={"meets_at": 5, "waits_at": 14}, b={"meets_at": 5, "ends_at": 13})
    machines.ends("b", 1)
    machines.options = ["--ignore=QUIRKS"]  # A real script resumes by the same command.
    machines.start("b2", "resumes", "", resumes=True, meets_at=5)  # A script joins in its first step.
    expected = pytest.approx(final_weights(machines, "alone"), rel=0.02)  # The step of the failure lacks batches.
    assert final_weights(machines, "a") == final_weights(machines, "b2") == expected
    assert "this script joins job 1" in machines.log("b2")


def test_a_machine_takes_over_the_job_of_the_last_worker_unless_its_data_differs(machines):
    write_rows(machines, "first", 0)
    write_rows(machines, "second", 1)
    for name, quirks, said in [
        ("a", {"ends_at": 42, "data": "second"}, "starts job 1"),
        ("b", {"ends_at": 42}, "starting job 2"),
        ("c", {}, "joins job 2"),
    ]:
        machines.start(name, "resumes", "", parts=1, **quirks)
        assert said in machines.ends(name, 1 if quirks else 0)
    assert len(machines.sizes("c")) < 25


class Facts(dict):
    def agree(self, key, value):
        check_fact(key, value)
        return self.setdefault(key, value)


TOKENS = torch.arange(8)
FEATURES = torch.linspace(1, 2, 8)


@pytest.mark.parametrize(
    ("files", "batch", "is_stream", "is_refused"),
    [
        ({"tokens": "2"}, [TOKENS + 1, FEATURES], False, True),
        ({"tokens": "2"}, [TOKENS, FEATURES * 2], False, True),
        ({"tokens": "2"}, [TOKENS, FEATURES * 1.0001], False, False),  # a cache from another GPU
        ({"tokens": "1", "fonts": "3"}, [TOKENS + 1, FEATURES], False, False),  # an unseeded generator
        ({"tokens": "1"}, [TOKENS + 1, FEATURES], True, True),
        ({"tokens": "1"}, [TOKENS, FEATURES * 2], True, False),  # an augmentation
    ],
)
def test_other_data_stops_a_worker_and_other_draws_do_not(files, batch, is_stream, is_refused):
    facts = Facts()

    def join(files, batch):
        sample = BatchSample.of(batch)
        admitted = SimpleNamespace(facts=facts, data_files=files, resumed_steps=0)
        DataCheck(admitted, SimpleNamespace(first_batch=sample) if is_stream else None).after_step(sample)

    join({"tokens": "1"}, [TOKENS, FEATURES])
    if is_refused:
        with pytest.raises(DatasetMismatch, match=r"other (data|examples)"):
            join(files, batch)
    else:
        join(files, batch)
