"""Evaluation of checkpoints, and early stopping.

When a checkpoint begins, one member is asked to evaluate the global model. At most one request is open, and training
never waits for it. The end of the run does wait, but only while that member is live and within its time limit.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import ending
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Checkpoint, Consume, Instruction, LogHints, Note, Send
from anabranch.orchestrator.core.rounds import outcomes
from anabranch.orchestrator.core.state import HELDOUT_KEPT, EvaluationRequest, Member, State, TextSample
from anabranch.queue.protocol.messages import Evaluate, Evaluated, Register

MILESTONES = 10  # checkpoints over a run with `data.epochs`, in addition to the first and the timed ones
LIMIT_S = 600.0
SAMPLES_KEPT = 3  # the first and the newest ones


def is_comparable(state: State, member: Member) -> bool:
    """Whether this member's losses can be ranked with the earlier ones. Quantized weights and private datasets change
    a loss by more than checkpoints differ."""
    scores = state.scores
    if scores.best is not None and member.register.quantization != scores.quantization:
        return False
    private = state.data is None or state.data.in_order
    return not member.is_worker or member.shares_data or (private and scores.by in ("", member.name))


def choose(state: State) -> Member | None:
    """Prefer an evaluator, and then the fastest worker that has a current model."""

    def is_able(member: Member) -> bool:
        if not member.register.evaluates or not member.live or member.leave or member.evaluation_failed:
            return False
        if not is_comparable(state, member):
            return False
        if not member.is_worker:
            return True
        return state.spec.evaluation.by == "any" and member.load is None and not member.standing.aside

    able = filter(is_able, state.members.values())
    return min(able, key=lambda m: (m.is_worker, m.distant, not m.steps, m.step_s), default=None)


def request(state: State, tokens: int, now: float) -> Iterator[Instruction]:
    """Ask for the loss of the checkpoint that has just begun."""
    if state.evaluating is not None and state.evaluating.incarnation:
        return
    state.evaluating = None
    if state.job is not None and state.job.evaluated_step >= 0:  # The scripts' own evaluations count.
        return
    if state.stopped or state.draining or tokens == state.scores.tokens or (member := choose(state)) is None:
        return
    state.evaluating = EvaluationRequest(now, member.incarnation, tokens)
    versions = [fragment.version for fragment in state.fragments]
    prompt = state.spec.evaluation.prompt
    message = Evaluate(incarnation=member.incarnation, tokens=tokens, versions=versions, prompt=prompt or "")
    yield Send(f"{member.name} is asked to evaluate the checkpoint at {tokens:,} tokens", message)


def answered(state: State, event: Received, result: Evaluated) -> Iterator[Instruction]:
    """Record the result of the requested evaluation, and stop the run if its patience is used up."""
    yield Consume("evaluation read", event.sender, (event.entry,))
    member = yield from outcomes.speaker(state, result.incarnation, event.sender)
    asked = state.evaluating
    if member is None or asked is None or (asked.incarnation, asked.tokens) != (result.incarnation, result.tokens):
        return
    if result.loss is None:
        yield _give_up(state, member, result.reason)
        return
    state.evaluating = None
    scores = state.scores
    if result.prompt:
        scores.samples.append(TextSample(result.tokens, result.prompt, result.sample))
        del scores.samples[1 : 1 - SAMPLES_KEPT]
    yield record(state, member.register, result.tokens, result.loss, result.loss)
    reason = out_of_patience(state)
    if reason:
        yield from ending.stop(state, reason)


def record(state: State, by: Register, tokens: int, loss: float | None, score: float) -> Note:
    """Rank the checkpoint at `tokens` by its `score`, which is its loss unless a script names another metric."""
    scores = state.scores
    improved = scores.best is None or score < scores.best
    if improved:
        scores.best = score
        scores.since_best = 0
    else:
        scores.since_best += 1
    scores.tokens = tokens
    scores.by = by.name
    scores.quantization = by.quantization
    if by.role == "worker" and loss is not None:  # An evaluator's heartbeats already draw the curve.
        add_to_curve(state, loss, tokens)
    details = {"name": by.name, "tokens": tokens, "loss": loss} | ({} if score == loss else {"score": score})
    if loss is None:
        result = f"score {score:.4f} (lower is better)"
    else:
        result = f"held-out loss {loss:.4f}"
    rank = ", the best so far" if improved else ""
    return Note(f"{result} at {tokens:,} tokens{rank}", "evaluated", details, LogHints(brief=result + rank))


def out_of_patience(state: State) -> str:
    """Return the reason to stop early, or ""."""
    patience = state.spec.evaluation.patience
    if not patience or state.scores.since_best < patience or state.stopped:
        return ""
    state.scores.since_best = 0  # A resumed run gets its full patience again.
    scored = state.job is not None and state.job.evaluated_step >= 0 and not state.heldout
    return f"stopped early: no better {'score' if scored else 'held-out loss'} (evaluation.patience = {patience})"


def _give_up(state: State, member: Member, reason: str) -> Note:
    state.evaluating = None
    member.evaluation_failed = True
    state.count("troubles")
    return Note(f"{member.name} no longer evaluates checkpoints: {reason}", "trouble", {"name": member.name})


def review(state: State, now: float) -> Iterator[Instruction]:
    """Drop a request that will not be answered, or begin a checkpoint at a milestone."""
    asked = state.evaluating
    if asked is not None and asked.incarnation:
        member = state.members.get(asked.incarnation)
        if member is None or not member.live:
            # Another member takes over.
            state.evaluating = None
            state.scores.ranges = None
        elif now - asked.since > LIMIT_S:
            yield _give_up(state, member, f"it gave no result within {LIMIT_S:.0f} s")
    if state.evaluating is not None or state.stopped or state.draining or state.data is None:
        return
    if _is_milestone(state) and choose(state) is not None:
        state.evaluating = EvaluationRequest(now)
        state.scores.ranges = state.data.done
        yield Checkpoint("a milestone of data.epochs")


def _is_milestone(state: State) -> bool:
    data = state.data
    epochs = state.spec.data.epochs
    before = state.scores.ranges
    if data is None or data.in_order or epochs is None or state.spec.checkpoint.every_s is None:
        return False
    planned = data.ranges * epochs
    return before is None or data.done * MILESTONES // planned > before * MILESTONES // planned


def add_to_curve(state: State, loss: float, tokens: int) -> None:
    if (tokens, loss) in state.heldout:  # heartbeats repeat it, and there may be several evaluators
        return
    state.heldout.append((tokens, loss))
    if len(state.heldout) > HELDOUT_KEPT:  # keep the first and thin the older half
        half = HELDOUT_KEPT // 2
        state.heldout[1:half] = state.heldout[1:half:2]
