"""The checks `worker`, `two_workers` and `island`: this process hosts a run, and watches its members' status."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from anabranch._util.loops import run_async
from anabranch.admin.operate import command
from anabranch.commands import children
from anabranch.commands.demo.run import whole_tokens
from anabranch.commands.gpu_check.bench import GPTS, Bench, Figures, Outcome, ratio
from anabranch.commands.gpu_check.runs import POLL_S, SCRIPT, failure
from anabranch.errors import AnabranchError
from anabranch.host.up import Up, bring_up, members_left
from anabranch.orchestrator.core.status.view import LEDGER
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.web.answers import current_status
from anabranch.queue.client.url import URL_VARIABLE
from anabranch.spec import RunSpec, parse_spec

RUN = "gpu-check"
RANKS = 2  # of the island
LONGEST_S = 120.0  # of one check, so that a hung one leaves time for the others
END_S = 15.0  # for the run to stop, and at least for a member to exit


def _spec(quick: bool) -> RunSpec:
    return parse_spec(
        {
            "name": RUN,
            "rounds": {"fragments": 4, "inner_steps": 48} if quick else {"fragments": 8, "inner_steps": 96},
            "limits": {"superseded_ttl_s": 10.0},  # Rounds are quick here, so old versions would fill the server.
            "checkpoint": {"every_s": 3600.0},
            "task": {"name": "gpt", "options": dict(GPTS["tiny" if quick else "13M"])},
        }
    )


class LiveRun:
    """A GPU check's run with its member processes. Waits raise `AnabranchError` if a member ends or time is up."""

    def __init__(self, up: Up, folder: Path, bench: Bench) -> None:
        self.up = up
        self.bench = bench
        self._folder = folder
        self.rounds = 4 if bench.quick else 24  # the least number of merges
        self.train_s = 1.0 if bench.quick else 15.0  # the least time of training
        self._window_s = 1.5 if bench.quick else 8.0  # the time over which a speed is measured
        self.losses: dict[str, list[float]] = defaultdict(list)
        self.started: list[children.Child] = []
        self._working: dict[str, children.Child] = {}
        self._reports: dict[str, list[tuple[float, int]]] = defaultdict(list)  # monotonic time, tokens processed
        self._deadline = min(bench.runs.deadline, time.monotonic() + LONGEST_S)

    def start(self, name: str, *words: str) -> None:
        """Start an `anabranch` command that joins this run, and must not end while it is watched."""
        child = children.start(name, words, self._folder / f"{name}.log", {URL_VARIABLE: str(self.up.url)})
        self.started.append(child)
        self._working[name] = child

    def join(self, name: str, role: str = "worker", *options: str) -> None:
        self.start(name, "anabranch", role, "--name", name, "--device", self.bench.device, *options)

    def leave(self, name: str) -> None:
        self._working.pop(name).process.terminate()

    async def until(self, is_done: Callable[[Figures], object], what: str) -> Figures:
        """Return the first status that `is_done` accepts. `what` names the awaited event in an error."""
        while not is_done(status := await self._status()):
            for child in self._working.values():
                if child.process.poll() is not None:
                    raise failure(child, f"ended with status {child.process.returncode}")
            if time.monotonic() > self._deadline:
                raise failure(self.started[-1], f"ran out of time, waiting for {what}")
        return status

    async def tokens_per_s(self, *names: str) -> list[float]:
        """Measure the speed of these workers from their reports during one window of time."""
        self._reports.clear()
        end = time.monotonic() + self._window_s
        await self.until(
            lambda _: time.monotonic() >= end and all(len(self._reports[name]) >= 2 for name in names),
            "two reports of progress from each worker",
        )
        spans = [(self._reports[name][0], self._reports[name][-1]) for name in names]
        return [ratio(after - before, last - first) for (first, before), (last, after) in spans]

    async def stop(self) -> Figures:
        """Stop the run, require that every member exits cleanly, and return the last status."""
        await command(self.up.url, "stop", by=RUN)
        async with asyncio.timeout(END_S):
            await self.up.synchronizer.stopped.wait()
        await members_left(self.up.synchronizer)
        for child in self.started:
            if not await asyncio.to_thread(child.wait, max(END_S, self._deadline - time.monotonic())):
                raise failure(child, "did not exit after the run had stopped")
            if child.process.returncode:
                raise failure(child, f"ended with status {child.process.returncode}")
        return current_status(self.up.synchronizer)

    async def _status(self) -> Figures:
        """Wait briefly, record the workers' new losses and progress, and return the run's status."""
        await asyncio.sleep(POLL_S)
        if self.up.task.done():
            self.up.task.result()
            raise AnabranchError("the synchronizer exited unexpectedly")
        status = current_status(self.up.synchronizer)
        for name, member in _workers(status).items():
            losses = self.losses[name]
            reports = self._reports[name]
            if member["loss"] is not None and member["loss"] not in losses[-1:]:
                losses.append(member["loss"])
            if not reports or member["processed"] != reports[-1][1]:
                reports.append((time.monotonic() - member["seen_s"], member["processed"]))
        return status


def run(scenario: Callable[[LiveRun], Awaitable[Outcome]], bench: Bench) -> Outcome:
    """Host a run for one scenario, and end the processes that it has started."""

    async def hosted(folder: Path) -> Outcome:
        async with bring_up(folder / "run", _spec(bench.quick), RUN, LeadOptions()) as up:
            live = LiveRun(up, folder, bench)
            try:
                return await scenario(live)
            finally:
                await asyncio.to_thread(children.end, live.started)

    if time.monotonic() > bench.runs.deadline:
        raise AnabranchError("no time was left for this check")
    return run_async(hosted(bench.runs.new_folder()))


async def worker(live: LiveRun) -> Outcome:
    """A worker trains and an evaluator measures, both on the device. Their losses must fall."""
    await command(live.up.url, "pause", by=RUN, begun=False)  # Version 0 is measured before anything is merged.
    live.join("evaluator", "evaluator", "--every-s", "1")
    live.join("one")
    await live.until(lambda s: s.get("heldout") and "one" in _workers(s), "the held-out loss of version 0")
    await command(live.up.url, "resume", by=RUN)
    end = time.monotonic() + live.train_s
    training = await live.until(lambda s: time.monotonic() >= end and _merges(s) >= live.rounds, "merges")
    [speed] = await live.tokens_per_s("one")
    await command(live.up.url, "pause", by=RUN)
    await live.until(lambda s: not s["open"] and s["heldout"][-1][0] == s["tokens"], "the last held-out loss")
    status = await live.stop()
    heldout = [loss for _, loss in status["heldout"]]
    losses = live.losses["one"]
    device = _workers(training)["one"]["device"]
    figures = {
        "parameters": status["parameters"],
        "on_the_device": device == live.bench.probe["name"],
        "heldout_loss_start": round(heldout[0], 4),
        "heldout_loss_end": round(heldout[-1], 4),
        "heldout_loss_ratio": ratio(heldout[-1], heldout[0]),
        "rounds_abandoned": status["rounds"]["abandoned"],
        "tokens_per_s": round(speed),
        "goodput": round(training["goodput"], 4),
        **_training(status, losses),
    }
    required = {
        f"the worker ran on {device!r}": figures["on_the_device"],
        "the held-out loss did not fall": heldout[-1] < heldout[0],
        "the training loss did not fall": losses[-1] < losses[0],
    }
    unmet = [fault for fault, holds in required.items() if not holds]
    return Outcome(figures, [*_faults(status, losses + heldout), *unmet])


async def two_workers(live: LiveRun) -> Outcome:
    """Two workers share the device. Then one leaves, which gives the speed of a worker alone."""
    live.join("one")
    live.join("two")
    await live.until(lambda s: sum(row["applied"] > 0 for row in s.get("ledger", ())) == 2, "merges of both workers")
    first, second = await live.tokens_per_s("one", "two")
    live.leave("two")
    await live.until(lambda s: _workers(s).keys() == {"one"}, "a worker to leave")
    [alone] = await live.tokens_per_s("one")
    status = await live.stop()
    figures = {
        "tokens_per_s_alone": round(alone),
        "one_of_alone": ratio(first, alone),
        "two_of_alone": ratio(second, alone),
        "together_of_alone": ratio(first + second, alone),
        **{f"merged_share_{row['name']}": ratio(row["applied"], row["processed"]) for row in status["ledger"]},
        **_ledger(status),
    }
    return Outcome(figures, list(_faults(status, [])))


def island(bench: Bench) -> Outcome:
    """Two processes that each hold a shard of the model act as one worker. With CUDA, they need two GPUs."""
    kind = "cuda" if bench.device.startswith("cuda") else "cpu"

    async def scenario(live: LiveRun) -> Outcome:
        torchrun = ["torch.distributed.run", "--standalone", "--nproc-per-node", str(RANKS), "-m"]
        live.start("island", *torchrun, SCRIPT, "island", kind, "toy", "100")
        training = await live.until(lambda s: "island" in _workers(s) and _merges(s) >= live.rounds, "merges")
        status = await live.stop()
        losses = live.losses["island"]
        figures = {"fits": True, "device": _workers(training)["island"]["device"], **_training(status, losses)}
        return Outcome(figures, list(_faults(status, losses)))

    if kind == "cuda" and bench.probe["gpus"] < RANKS:
        return Outcome({"fits": False})
    return run(scenario, bench)


def _workers(status: Figures) -> dict[str, Figures]:
    """Return the live workers by name."""
    members = status.get("members", ())
    return {m["name"]: m for m in members if m["role"] == "worker" and m["condition"] not in ("left", "gone")}


def _merges(status: Figures) -> int:
    return sum(count for outcome, count in status["rounds"].items() if outcome != "abandoned")


def _training(status: Figures, losses: list[float]) -> Figures:
    """Return the figures of a run with one worker."""
    [row] = status["ledger"]
    ends = {"train_loss_start": round(losses[0], 4), "train_loss_end": round(losses[-1], 4)}
    return {**ends, "merged_share": ratio(row["applied"], row["processed"]), **_ledger(status)}


def _ledger(status: Figures) -> Figures:
    """Whether every worker's tokens add up, and how often the synchronizer found that they did not."""
    mismatches = status["refused"].get("ledger mismatches", 0)
    rows = map(whole_tokens, status["ledger"])
    rest = sum(abs(row["tokens_processed"] - sum(row[f"tokens_{part}"] for part in LEDGER[1:])) for row in rows)
    return {
        "rounds_merged": _merges(status),
        "ledger_balanced": mismatches == 0 and rest == 0,
        "ledger_mismatches": mismatches,
        "tokens_unexplained": rest,
    }


def _faults(status: Figures, losses: list[float]) -> Iterator[str]:
    yield from (f"no work of {row['name']} was merged" for row in status["ledger"] if not row["applied"] > 0)
    if not all(map(math.isfinite, losses)):
        yield "a loss is not finite"
    if not _ledger(status)["ledger_balanced"]:
        yield "the ledger does not add up"
