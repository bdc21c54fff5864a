"""Sample messages and metrics pages."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from anabranch.queue.protocol import messages

count = st.integers(0, 2**53)
tokens = st.integers(1, 2**40)
name = st.from_regex(r"[A-Za-z0-9._-]{1,64}", fullmatch=True)
text = st.text(st.characters(codec="utf-8"), max_size=40).map(lambda t: "".join(c for c in t if c.isprintable()))
digest = st.binary(min_size=32, max_size=32)
nonce = st.binary(min_size=16, max_size=16)
finite = st.floats(allow_nan=False, allow_infinity=False)
seconds = st.floats(0, 1e12)
loss = st.none() | finite
numbers = st.lists(st.integers(-1, 2**53), max_size=4)
figure = st.integers(0, 2**48)
figure_list = st.lists(figure, max_size=4)
value = st.none() | st.integers(-(2**63), 2**63 - 1) | finite | text
claim = st.builds(
    messages.Claim,
    owner=name,
    id=st.from_regex(r"[0-9a-f]{1,64}", fullmatch=True),
    bytes=count,
    chunk_bytes=st.integers(1, 512 * 1024 * 1024),
    codec=st.sampled_from(["fp32", "bf16"]),
    hashes=st.lists(digest, max_size=3),
    digest=digest,
)
figures = st.builds(messages.Figures, processed=figure, discarded=figure, pending=figure)
verdict = st.builds(
    messages.Verdict,
    incarnation=count,
    fragment=count,
    base=count,
    applied=st.booleans(),
    tokens=count,
    reason=text,
    parcel=count,
)
lease = st.builds(messages.Lease, number=count, epoch=count, range=count, first=count, start=count, stop=count)
load = st.fixed_dictionaries(
    {"pressure": st.none() | st.floats(0, 1), "requests": count, "late": count, "latency_s": seconds}
)
held = st.builds(messages.RangeProgress, number=count, delivered=count, settled=count)
call = st.builds(
    messages.Call,
    round=count,
    fragment=count,
    timeline=text,
    base=count,
    called=numbers,
    deferred=numbers,
    distant=numbers,
)
items = st.integers(1, 2**31)
recipe = st.builds(
    messages.JobRecipe,
    steps=st.integers(9, 2**12),
    batch=items,
    epoch_steps=count,
    start=st.integers(0, 9),
    seed=count,
    sliced=st.booleans(),
    lockstep=st.booleans(),
)
step_sum = st.builds(messages.StepSum, base=count, claims=st.lists(claim, max_size=2), kinds=st.binary(), loss=finite)
snapshot = st.builds(
    messages.StepSnapshot,
    number=count,
    step=count,
    lineage=count,
    optimizers=st.none() | claim,
    is_of_pause=st.booleans(),
)
DEAL = {
    "needs_optimizers": st.booleans(),
    "number": count,
    "step": count,
    "lineage": count,
    "previous": st.none() | step_sum,
    "snapshot": snapshot,
    "replicas": numbers,
    "loaders": numbers,
    "parts": numbers,
    "codec": st.sampled_from(["fp32", "bf16", "int4"]),
    "publisher": count,
    "alone_because": text,
}
loop_times = st.builds(
    messages.LoopTimes,
    batches=count,
    elapsed_s=seconds,
    script_s=seconds,
    wait_s=seconds,
    pause_batches=count,
    saved_s=seconds,
    pauses=count,
    evaluation_s=seconds,
)
pace = st.builds(
    messages.ScriptPace,
    position=count,
    missed=count,
    overhead=seconds,
    accumulation=count,
    repeat_s=seconds,
    times=st.none() | loop_times,
    expected_batches=count,
    revealed_batches=count,
)
positions = st.builds(
    messages.Positions,
    workers=numbers,
    decider=count,
    merged=count,
    versions=st.lists(count, max_size=4),
    turns=st.lists(count, max_size=4),
    turns_from=count,
    passes=seconds,
    own_weights=st.booleans(),
    extra_lead=count,
)
capacity = st.builds(
    messages.Capacity,
    least=items,
    most=items,
    grain=items,
    items_per_s=seconds,
    alone_per_s=seconds,
    pace=st.none() | pace,
    scale_invariant=st.booleans(),
    damps_stride=st.booleans(),
    rate_headroom=seconds,
    expected_workers=count,
    times=st.none() | loop_times,
)
JOB_STATUS = {
    "tuned_rates": st.lists(st.floats(0, 1), max_size=2),
    "setbacks": count,
    "initial": st.none() | digest,
    "positions": st.none() | positions,
    "recipe": recipe,
    "done": finite,
    "stage": st.sampled_from(["training", "stopping", "closing", "trained"]),
    "incarnations": numbers,
    "batches": numbers,
    "gains": st.lists(finite, max_size=4),
    "best": st.none() | claim,
    "no_best": text,
}
FIELDS: dict[str, dict[str, st.SearchStrategy[Any]]] = {
    "register": {
        "evaluates": st.booleans(),
        "quantization": text,
        "step": st.integers(0, 2**31),
        "beside": st.booleans(),
        "nonce": nonce,
        "name": name,
        "label": text,
        "role": st.sampled_from(["worker", "evaluator"]),
        "layout_hash": st.none() | text,
        "can_init": st.booleans(),
        "device": text,
        "release": text,
        "task": text,
    },
    "contribution": {
        "incarnation": count,
        "fragment": count,
        "timeline": text,
        "base": count,
        "base_digest": digest,
        "round": count,
        "tokens": tokens,
        "steps": tokens,
        "loss": loss,
        "figures": figures,
        "claim": claim,
        "parcel": count,
    },
    "decline": {"incarnation": count, "fragment": count, "round": count, "reason": text},
    "init": {"incarnation": count, "layout": claim, "fragments": claim, "description": st.none() | claim},
    "farewell": {
        "incarnation": count,
        "figures": st.lists(figures, max_size=3),
        "reason": text,
        "leases": st.lists(held, max_size=3),
    },
    "range_request": {
        "incarnation": count,
        "items": st.integers(1, 2**53),
        "wanted": st.integers(1, 64),
        "fingerprint": st.from_regex(r"[0-9a-f]{16,64}", fullmatch=True),
        "after": count,
        "recipe": st.none() | recipe,
        "capacity": st.none() | capacity,
        "own_data": st.booleans(),
        "initial": st.none() | digest,
    },
    "job_report": {
        "incarnation": count,
        "what": st.sampled_from(["evaluating", "evaluated", "stop", "best"]),
        "step": count,
        "loss": loss,
        "score": loss,
        "reason": text,
    },
    "job_status": JOB_STATUS,
    "proposal": {
        "incarnation": count,
        "key": st.text(min_size=1, max_size=8),
        "value": st.binary(max_size=8),
        "comparable_only": st.booleans(),
        "transient": st.booleans(),
    },
    "facts_request": {"incarnation": count, "page": count},
    "facts": {
        "facts": st.dictionaries(st.text(min_size=1, max_size=8), st.binary(max_size=8), max_size=2),
        "page": st.none() | count,
        "pages": count,
    },
    "evaluate": {"incarnation": count, "tokens": count, "versions": st.lists(count, max_size=3), "prompt": text},
    "evaluated": {
        "incarnation": count,
        "tokens": count,
        "loss": loss,
        "reason": text,
        "prompt": text,
        "sample": text,
    },
    "leave": {"incarnation": count, "reason": text},
    "leases": {
        "incarnation": count,
        "timeline": text,
        "leases": st.lists(lease, max_size=3),
        "exhausted": st.booleans(),
        "refused": text,
        "run_fingerprint": st.text("0123456789abcdef", max_size=12),
    },
    "progress": {
        "incarnation": count,
        "steps": count,
        "step_s": seconds,
        "transfer_s": seconds,
        "loss": loss,
        "adopted": numbers,
        "held": figure_list,
        "processed": figure,
        "discarded": figure_list,
        "pending": figure_list,
        "read": count,
        "train_s": seconds,
        "rest_s": seconds,
        "life_s": seconds,
        "bytes_sent": count,
        "memory_bytes": count,
        "heldout_loss": loss,
        "measured_tokens": count,
        "timeline": text,
        "leased": count,
        "leases": st.lists(held, max_size=3),
        "idle": st.booleans(),
        "diverged": st.booleans(),
        "evaluating": st.booleans(),
        "learning_rate": st.none() | st.floats(1e-9, 1),
        "capacity": st.none() | capacity,
        "uploading": st.booleans(),
        "downloading": st.booleans(),
        "loading": st.booleans(),
        "load": st.none() | load,
        "logged": st.dictionaries(text, loss, max_size=3),
    },
    "welcome": {"name": name, "nonce": nonce, "incarnation": count},
    "refused": {"name": name, "nonce": nonce, "reason": text, "retry": st.booleans(), "is_full": st.booleans()},
    "closed": {"incarnations": numbers, "reason": text},
    "send_init": {"incarnation": count, "together": st.lists(name, max_size=2)},
    "state_request": {"incarnation": count, "not_from": st.lists(count, max_size=16)},
    "send_state": {"incarnation": count, "to": count},
    "state_offer": {"incarnation": count, "to": count, "claim": st.none() | claim, "reason": text},
    "peer_state": {"incarnation": count, "to": count, "claim": st.none() | claim, "reason": text},
    "born": {"timeline": text},
    "call": {
        "round": count,
        "fragment": count,
        "timeline": text,
        "base": count,
        "called": numbers,
        "deferred": numbers,
        "distant": numbers,
    },
    "merged": {
        "round": count,
        "fragment": count,
        "timeline": text,
        "version": count,
        "claim": claim,
        "closed": st.sampled_from(["all arrived", "grace expired"]),
        "verdicts": st.lists(verdict, max_size=3),
        "tokens": count,
        "reason": text,
        "difference": st.none() | claim,
    },
    "verdicts": {"verdicts": st.lists(verdict, max_size=3)},
    "abandoned": {"round": count, "fragment": count, "base": count, "reason": text},
    "recall": {"incarnations": numbers},
    "resend": {"incarnation": count, "fragment": count, "base": count, "parcel": count},
    "set": {"key": text, "value": value},
    "pause": {},
    "resume": {},
    "stop": {"reason": text},
    "head": {
        "timeline": text,
        "tokens": count,
        "paused": st.booleans(),
        "stopped": st.booleans(),
        "asked_init": count,
        "calls": st.lists(call, max_size=2),
        "job": st.none() | st.builds(messages.JobStatus, **JOB_STATUS),
        "deal": st.none() | st.builds(messages.Deal, **DEAL),
    },
    "ready": {
        "incarnation": count,
        "deal": count,
        "step": count,
        "lineage": st.none() | count,
        "grain": items,
        "can_repeat": st.booleans(),
        "elements": count,
        "upload_rate": st.floats(0, 1e9),
        "wants_snapshot": st.booleans(),
        "is_leaving": st.booleans(),
        "obstacle": st.sampled_from(["", "the script skips the rest of an epoch"]),
        "retracts": st.booleans(),
    },
    "gradient_fragment": {
        "incarnation": count,
        "deal": count,
        "index": count,
        "count": st.integers(1, messages.MAX_GRADIENT_FRAGMENTS),
        "elements": items,
        "claim": claim,
    },
    "step_report": {
        "items": count,
        "metrics": st.dictionaries(st.sampled_from(["loss", "accuracy"]), finite),
        "incarnation": count,
        "deal": count,
        "tokens": figure,
        "loss": finite,
        "kinds": st.binary(),
        "exchange_s": seconds,
        "upload_rate": seconds,
        "leads_s": st.lists(seconds, max_size=4),
        "sample": st.none() | st.builds(messages.ModelSample, weights=st.lists(finite, max_size=4), spacing=seconds),
    },
    "published": {
        "incarnation": count,
        "deal": count,
        "weights": claim,
        "optimizers": st.none() | claim,
        "problem": text,
        "is_of_pause": st.booleans(),
    },
    "deal": DEAL,
    "summed": {"deal": count, "claim": claim},
    "fragment": {"version": count, "claim": claim},
    "own": {
        "nonce": nonce,
        "outcomes": st.lists(verdict, max_size=3),
        "leases": st.lists(lease, max_size=2),
        "leave": text,
    },
    "command": {
        "id": st.from_regex(r"[0-9a-f]{8,64}", fullmatch=True),
        "action": st.sampled_from(["pause", "resume", "drain", "drop", "set"]),
        "key": text,
        "value": value,
        "by": text,
    },
}
VLLM = """\
# HELP vllm:num_requests_running Number of requests in model execution batches.
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running{engine="0",model_name="m"} 8.0
vllm:num_requests_running{engine="1",model_name="m"} 4.0
# TYPE vllm:num_requests_waiting gauge
vllm:num_requests_waiting{engine="0",model_name="m"} 3.0
# TYPE vllm:kv_cache_usage_perc gauge
vllm:kv_cache_usage_perc{engine="0",model_name="m"} 0.25
vllm:kv_cache_usage_perc{engine="1",model_name="m"} 0.5
# TYPE vllm:time_to_first_token_seconds histogram
vllm:time_to_first_token_seconds_bucket{engine="0",le="0.5",model_name="m"} 70.0
vllm:time_to_first_token_seconds_bucket{engine="0",le="1.0",model_name="m"} 90.0
vllm:time_to_first_token_seconds_bucket{engine="0",le="+Inf",model_name="m"} 100.0
vllm:time_to_first_token_seconds_count{engine="0",model_name="m"} 100.0
vllm:time_to_first_token_seconds_sum{engine="0",model_name="m"} 42.0
# TYPE vllm:e2e_request_latency_seconds histogram
vllm:e2e_request_latency_seconds_bucket{engine="0",le="+Inf",model_name="m"} 90.0
vllm:e2e_request_latency_seconds_count{engine="0",model_name="m"} 90.0
vllm:e2e_request_latency_seconds_sum{engine="0",model_name="m"} 700.0
"""
