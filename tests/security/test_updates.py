"""Updates that cannot spoil the model: what a member sends is its word, and what follows from that has limits."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from anabranch._util.recordings import segments
from anabranch.errors import UnusablePayload
from anabranch.merge.agreement import RecentDirection
from anabranch.merge.average import MergeRules
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger, inspect
from anabranch.merge.outer import OuterOptimizer
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.members.agreement import MIN_COMPARISONS, QUARANTINE_PERIODS
from anabranch.orchestrator.core.rounds import credit
from anabranch.orchestrator.core.status.diagnosis import findings
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.replay.journal import FOLDER, Journal, JournaledCore
from anabranch.queue.protocol.messages import Call
from anabranch.workers.member.synthetic import NumpyStore
from tests.support.core.bench import TOKENS, note, notes, only, told
from tests.support.core.crew import HONEST, LIAR, MILLION, Crew, claim
from tests.support.harness import bench as real_bench
from tests.support.harness import make_spec as real_spec
from tests.support.wait import wait_until

# --- length -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rule", ["orthogonal", "radial", "average"])
def test_one_update_a_million_times_too_long_moves_the_model_no_further(rule: Any) -> None:
    fragment = Fragment(0, (TensorSpec("matrix", (32, 32)), TensorSpec("few", (3,))))
    merger = Merger(MergeRules(rule, rule), OuterOptimizer(1.0, 0.0))
    drawn = np.random.default_rng(1)
    theta = np.zeros(fragment.size, np.float32)
    deltas = [drawn.standard_normal(fragment.size, np.float32) for _ in range(8)]

    def moved() -> float:
        made = merger.advance(fragment, theta, None, deltas, [1.0] * 8)
        assert not isinstance(made, str)
        return float(np.linalg.norm(made[0]))

    before = moved()
    deltas[2] = deltas[2] * np.float32(MILLION)
    assert moved() < 2 * before


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_what_is_not_finite_never_enters(value: float) -> None:
    fragment = Fragment(0, (TensorSpec("w", (64,)),))
    delta = np.ones(64, np.float32)
    delta[63] = value
    with pytest.raises(UnusablePayload, match="'w' has non-finite values"):
        inspect(fragment, delta, max_norm=None)


@pytest.fixture
def settled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Everybody has trained for long enough to say what is usual."""
    monkeypatch.setattr(credit, "WARM_UP_STEPS", 1)


@pytest.mark.usefixtures("settled")
def test_an_update_many_times_as_long_as_usual_is_refused() -> None:
    crew = Crew()
    crew.cycles(1)
    crew.lengths[LIAR] = 30.0
    crew.cycles(1)
    refused = notes("rejected", crew.log)
    assert {said.details["name"] for said in refused} == {LIAR}
    assert "30 times the median" in refused[0].reason
    assert LIAR not in {offer.sender for offer, _ in only(do.Merge, crew.log)[-1].parts}
    assert "30 times the median" in (view(crew.state, crew.now)["members"][-1]["complaint"] or "")


@pytest.mark.parametrize("veterans", [2, 3])
def test_the_first_steps_of_newcomers_do_not_say_what_is_usual(veterans):
    crew = Crew()
    for name in (*HONEST[veterans:], LIAR):
        crew.fetched(crew.contributed(name), 0.01)
    for name in HONEST[:veterans]:
        crew.member(name).steps = credit.WARM_UP_STEPS
        crew.fetched(crew.contributed(name), 1.0)
    assert len(crew.state.fragments[0].in_hand) == 5


@pytest.mark.usefixtures("settled")
@pytest.mark.parametrize(("steps", "taken"), [(4, False), (12, True)])
def test_who_made_more_steps_may_go_further(steps: int, taken: bool) -> None:
    crew = Crew()
    crew.cycles(1)
    crew.steps(**{LIAR: 12})
    crew.fetched(crew.contributed(LIAR, steps=steps, tokens=steps * TOKENS), 20.0)
    assert (crew.member().incarnation in crew.state.fragments[0].in_hand) == taken


@pytest.mark.usefixtures("settled")
def test_where_most_updates_are_longer_that_is_usual() -> None:
    """Somebody raised everybody's learning rate."""
    crew = Crew()
    crew.cycles(1)
    crew.lengths = dict.fromkeys((*HONEST, LIAR), 100.0)
    crew.cycles(3)
    assert len(only(do.Merge, crew.log)[-1].parts) == 5


@pytest.mark.usefixtures("settled")
def test_who_alone_trains_a_part_of_the_model_is_believed():
    """The others' data never reaches it, so theirs do not change."""
    crew = Crew()
    crew.lengths = dict.fromkeys(HONEST, 0.0)
    crew.cycles(2)
    assert len(only(do.Merge, crew.log)[-1].parts) == 5


@pytest.mark.usefixtures("settled")
def test_who_comes_first_does_not_say_what_is_usual() -> None:
    crew = Crew()
    crew.lengths[LIAR] = float(MILLION)
    crew.fetched(crew.contributed(LIAR))
    for name in HONEST:
        crew.fetched(crew.contributed(name))
    crew.cycles(2)
    assert crew.state.fragments[0].length == 1.0
    assert LIAR not in {offer.sender for offer, _ in only(do.Merge, crew.log)[-1].parts}


FACTOR = 100  # limits.speed_factor


# --- claims -------------------------------------------------------------------------------------------------


def test_claimed_tokens_buy_neither_weight_nor_the_runs_clock() -> None:
    crew = Crew()
    claim(crew, 4 * TOKENS * MILLION)
    assert crew.weight() == 2.0, "it gets no weight at once that it had not earned"
    most = 4 * TOKENS * FACTOR
    account = crew.member().account
    assert account.applied[0] == most
    assert account.applied[0] + account.rejected[0] == 4 * TOKENS * MILLION, "its books add up all the same"
    assert crew.state.tokens <= (most + len(HONEST) * 5 * TOKENS) / 2  # one of two fragments
    cut = note("claim cut", crew.log)
    assert "mallory reports 400,000,000 tokens for 4 steps, capped at 40,000" in cut.reason
    said = {"incarnation": 5, "name": LIAR, "fragment": 0, "tokens": 400_000_000, "counted": 40_000}
    assert cut.details == said
    assert "doubtful work" in {finding.kind for finding in findings(crew.state, crew.now)}


def test_a_first_step_that_compiled_the_model_makes_nobodys_claims_doubtful():
    """It took 30 s, and is in everybody's average for a while; now steps take a hundredth of a second."""
    crew = Crew(first_step_s=30.0)
    crew.contribute(HONEST[0])
    for name in (*HONEST, LIAR):
        crew.puppets[name].step_s = 0.01
    crew.steps(**dict.fromkeys((*HONEST, LIAR), 8))
    for name in (*HONEST, LIAR):
        crew.contribute(name)
    assert not notes("claim cut", crew.log)


def test_a_claim_of_few_steps_buys_no_weight_either() -> None:
    crew = Crew()
    claim(crew, 5 * TOKENS, steps=1)  # quality is tokens per step
    assert crew.weight() == 2.0


def test_steps_that_time_did_not_allow_do_not_count() -> None:
    crew = Crew()
    claim(crew, MILLION * TOKENS, steps=MILLION)
    made = crew.member().steps + 1
    assert 0 < crew.member().account.applied[0] <= FACTOR * made * TOKENS


def test_a_false_step_counter_does_not_set_the_pace() -> None:
    crew = Crew()
    crew.cycles(1)
    before = crew.member().steps
    crew.puppets[LIAR].train(MILLION)
    crew.elapse(1.0)
    assert crew.member().steps - before <= 3 + FACTOR * 1.5 / 0.125


@pytest.mark.parametrize(("cosine", "weight"), [(0.2, 4.0), (-0.01, 1.0)])
def test_more_weight_is_for_who_earned_it_and_agrees(cosine: float, weight: float) -> None:
    crew = Crew()
    crew.member().weight = 8.0
    crew.cosines[LIAR] = cosine
    claim(crew, 10 * TOKENS, steps=5)  # twice the others' batch
    assert crew.weight() == weight


# --- agreement ----------------------------------------------------------------------------------------------


def test_who_goes_against_the_others_is_set_aside_and_said() -> None:
    crew = Crew()
    crew.cosines[LIAR] = -0.1
    crew.cycles(MIN_COMPARISONS // 2 - 1)
    assert not notes("set aside", crew.log), "few contributions decide nothing"
    crew.cycles(2)
    aside = note("set aside", crew.log)
    assert "oppose the others'" in aside.reason
    assert aside.details == {"incarnation": 5, "name": LIAR, "agreement": -0.1}
    shown = next(row for row in view(crew.state, crew.now)["members"] if row["name"] == LIAR)
    assert shown["condition"] == "set aside"
    assert "mallory is quarantined" in shown["complaint"]
    assert "doubtful work" in {finding.kind for finding in findings(crew.state, crew.now)}
    applied = list(crew.member().account.applied)
    crew.cycles(1)
    assert crew.weight() == 0.0
    assert crew.member().account.applied == applied, "its work is not merged"
    assert crew.member().standing.measured > 0, "and looked at all the same"


def test_who_has_nothing_in_common_with_the_others_is_set_aside() -> None:
    crew = Crew()
    crew.cycles(MIN_COMPARISONS)
    crew.cosines[LIAR] = 0.001
    crew.cycles(MIN_COMPARISONS // 2 + 1)
    assert "uncorrelated" in note("set aside", crew.log).reason


def test_who_disagrees_now_and_then_is_not() -> None:
    crew = Crew()
    for turn in range(2 * MIN_COMPARISONS):
        crew.cosines[LIAR] = -0.2 if turn % 3 == 0 else 0.15
        crew.cycles(1)
    assert not notes("set aside", crew.log)


def test_a_slow_machine_whose_few_steps_show_little_is_not():
    """It makes one step where the others make four, with a sixteenth of their batch: an eighth of their cosine is
    usual."""
    crew = Crew()
    crew.cosines[LIAR] = 0.025
    for _ in range(2 * MIN_COMPARISONS):
        for call in told(Call, crew.steps(**dict.fromkeys(HONEST, 4), **{LIAR: 1})):
            answers = [crew.contribute(name, call.fragment) for name in HONEST]
            answers.append(crew.contribute(LIAR, call.fragment, tokens=TOKENS // 16, steps=1))
            for order in only(do.Merge, [i for answer in answers for i in answer]):
                crew.merge(order)
    assert crew.member().standing.measured > MIN_COMPARISONS
    assert not notes("set aside", crew.log)


def test_it_is_let_in_again_once_it_agrees_and_longer_set_aside_if_not() -> None:
    crew = Crew()
    crew.cosines[LIAR] = -0.1
    crew.cycles(MIN_COMPARISONS // 2 + 1 + QUARANTINE_PERIODS)
    standing = crew.member().standing
    assert (standing.aside, standing.times) == (True, 2)
    assert standing.until - crew.state.merges > QUARANTINE_PERIODS * 2
    crew.cosines[LIAR] = 0.2
    crew.cycles(2 * QUARANTINE_PERIODS + 1)
    assert "agree with the others' again" in note("let in", crew.log).reason
    assert crew.weight() == 1.0


def test_an_operator_lets_it_in_at_once() -> None:
    crew = Crew()
    crew.cosines[LIAR] = -0.1
    crew.cycles(MIN_COMPARISONS // 2 + 1)
    assert crew.member().standing.aside
    crew.command("admit", LIAR, by="eve")
    again = note("let in", crew.log)
    assert "an operator admitted it (by eve)" in again.reason
    assert again.details == {"incarnation": 5, "name": LIAR, "agreement": 0.0}
    crew.cycles(1)
    assert crew.weight() == 1.0


def test_a_new_life_does_not_help() -> None:
    crew = Crew()
    crew.cosines[LIAR] = -0.1
    crew.cycles(MIN_COMPARISONS // 2 + 1)
    crew.leave(LIAR)
    del crew.puppets[LIAR]
    crew.cycles(2)
    crew.join(LIAR, life=2)
    crew.elapse(1.0)  # It has not asked for shared data again.
    assert crew.member().standing.aside


def test_half_of_the_workers_are_never_set_aside() -> None:
    crew = Crew()
    crew.cosines |= dict.fromkeys(("cid", "dot", LIAR), -0.1)
    crew.cycles(MIN_COMPARISONS)
    assert not notes("set aside", crew.log), "those who disagree are the most"
    crew.cosines |= {"cid": 0.2}
    crew.cycles(2 * MIN_COMPARISONS)
    assert {said.details["name"] for said in notes("set aside", crew.log)} == {"dot", LIAR}
    for name in ("ann", "bob"):
        crew.leave(name)
        del crew.puppets[name]
    crew.elapse(1.0)
    assert notes("let in", crew.log), "one cannot outvote two"


def test_a_quorum_is_always_left() -> None:
    crew = Crew()
    crew.cosines[LIAR] = -0.1
    crew.cycles(MIN_COMPARISONS)
    assert crew.member().standing.aside
    crew.command("set", "rounds.quorum", 5)
    crew.elapse(1.0)
    assert not crew.member().standing.aside
    crew.cycles(MIN_COMPARISONS)
    assert len(notes("set aside", crew.log)) == 1


@pytest.mark.usefixtures("settled")
def test_all_of_it_is_decided_again_from_the_journal(tmp_path: Path) -> None:
    journal = Journal(tmp_path, 2**24)
    crew = Crew(lambda state: JournaledCore(state, journal, "a test"))
    crew.cosines[LIAR] = -0.1
    claim(crew, MILLION)
    crew.cycles(MIN_COMPARISONS)
    crew.lengths[LIAR] = 99.0
    crew.cycles(1)
    journal.close()
    assert {"claim cut", "set aside", "rejected"} <= {said.what for said in only(do.Note, crew.log)}
    again = replay_decisions(segments(tmp_path / FOLDER))
    assert (again.difference, again.decisions) == (None, len(crew.log))


# --- what is measured ---------------------------------------------------------------------------------------


def test_cosines_tell_honest_work_from_turned_noise_and_repeated() -> None:
    fragment = Fragment(0, (TensorSpec("a", (128, 128)), TensorSpec("b", (64, 512)), TensorSpec("c", (9,))))
    course, drawn = RecentDirection(fragment, 7), np.random.default_rng(7)
    common = drawn.standard_normal(fragment.size, np.float32)
    senders = ("honest", "other", "third", "turned", "noise", "old")
    old, found = common + 3 * drawn.standard_normal(fragment.size, np.float32), dict[str, list[float]]()
    for _ in range(30):
        own = {name: drawn.standard_normal(fragment.size, np.float32) for name in senders}
        deltas = {name: common + 3 * noise for name, noise in own.items()}
        deltas |= {"turned": -deltas["turned"], "noise": own["noise"], "old": old}
        samples = {name: course.sample(delta) for name, delta in deltas.items()}
        for name, sample in samples.items():
            if (cosine := course.agreement(name, sample)) is not None:
                found.setdefault(name, []).append(cosine)
        course.merged([(name, sample, 1.0) for name, sample in samples.items()])
    assert min(found["honest"][5:]) > 0.1
    assert max(found["turned"][5:]) < -0.1
    assert max(map(abs, found["noise"][5:])) < 0.1
    assert set(found["old"]) == {0.0}


def test_a_sample_says_nothing_of_few_weights() -> None:
    few = Fragment(0, (TensorSpec("w", (20,)),))
    assert RecentDirection(few, 1).sample(np.ones(20, np.float32)) is None


# --- live ---------------------------------------------------------------------------------------------------


def towards(sign: float, seed: int) -> Callable[[NumpyStore, int], None]:
    """Training that moves every weight one way, besides chance."""
    drawn = np.random.default_rng(seed)

    def train(store: NumpyStore, step: int) -> None:
        for theta in store.theta:
            theta += np.float32(1e-3) * (np.float32(sign) + 2 * drawn.standard_normal(theta.size, np.float32))

    return train


async def test_a_worker_that_turns_its_updates_around_is_set_aside(run_url: str, run_name: str) -> None:
    options = {"name": "synthetic", "options": {"tensors": 4, "size": 2048}}
    spec = real_spec(run_name, task=options, rounds={"quorum": 4}, limits={"quarantine": "all"})
    async with real_bench(run_url, spec) as run:
        for seed, name in enumerate(HONEST):
            run.add(name, train=towards(1.0, seed))
        await run.reach(1)
        run.add(LIAR, train=towards(-1.0, 9))
        await wait_until(lambda: bool(run.event_log("set aside")), "it is set aside")
        assert [event["name"] for event in run.event_log("set aside")] == [LIAR]
        before = float(run.theta(0).mean())
        await run.reach(run.versions()[0] + 4)
        assert float(run.theta(0).mean()) > before
