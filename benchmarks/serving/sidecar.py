"""A small inference server on a CPU: continuous batching of a tiny GPT, with vLLM's metric names.

    python -m benchmarks.serving.sidecar --port 8000

`POST /generate {"at": …, "prompt": 64, "output": 8}` answers once the last token is there, with `first_s`: how long
the first took since `at`, an instant of the machine's monotonic clock. Tokens are random: what they cost is real.
"""

from __future__ import annotations

import argparse
import asyncio
import threading
import time
from collections import deque
from dataclasses import dataclass, field

import torch
from aiohttp import web
from prometheus_client import CollectorRegistry, Gauge, Histogram, generate_latest
from torch.nn.functional import layer_norm, linear, scaled_dot_product_attention

WIDTH, HEADS, LAYERS, VOCABULARY = 256, 4, 4, 1024
CONTEXT = 512  # tokens of prompt and answer
CHUNK = 64  # of a prompt, per iteration
BUCKETS = (0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 0.75, 1.0, 1.5, 2.5, 5.0, 10.0, 30.0)


@dataclass
class Answer:
    """One request's."""

    at: float
    left: int  # tokens of the prompt that are not read
    output: int
    done: asyncio.Future[float]
    slot: int = -1
    length: int = 0  # tokens in the cache
    made: int = 0
    first_s: float = 0.0


class Gpt:
    """Weights at random, and a cache of keys and values per slot."""

    def __init__(self, slots: int) -> None:
        torch.manual_seed(0)
        self.embedding = torch.randn(VOCABULARY, WIDTH) * 0.02
        self.layers = [
            [
                torch.randn(rows, columns) * 0.02
                for rows, columns in ((3 * WIDTH, WIDTH), (WIDTH, WIDTH), (4 * WIDTH, WIDTH), (WIDTH, 4 * WIDTH))
            ]
            for _ in range(LAYERS)
        ]
        self.cache = torch.zeros(LAYERS, 2, slots, HEADS, CONTEXT, WIDTH // HEADS)

    def forward(self, tokens: torch.Tensor, slots: torch.Tensor, lengths: torch.Tensor) -> torch.Tensor:
        """The next token after each row of `tokens`, int64 [rows, new], which follow `lengths` in the cache."""
        rows, new = tokens.shape
        places = lengths[:, None] + torch.arange(new)
        longest = int(places.max()) + 1
        seen = torch.arange(longest) <= places[:, None, :, None]
        x = self.embedding[tokens]
        for number, (mix, out, up, down) in enumerate(self.layers):
            parts = linear(layer_norm(x, (WIDTH,)), mix).view(rows, new, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
            for kind in (0, 1):
                self.cache[number, kind, slots[:, None], :, places] = parts[1 + kind].transpose(1, 2)
            keys, values = self.cache[number, :, slots, :, :longest]
            mixed = scaled_dot_product_attention(parts[0], keys, values, attn_mask=seen)
            x = x + linear(mixed.transpose(1, 2).reshape(rows, new, WIDTH), out)
            x = x + linear(torch.relu(linear(layer_norm(x, (WIDTH,)), up)), down)
        return linear(x[:, -1], self.embedding).argmax(-1)


@dataclass
class Engine:
    """One thread that computes, iteration by iteration."""

    slots: int
    loop: asyncio.AbstractEventLoop
    waiting: deque[Answer] = field(default_factory=deque)
    running: list[Answer] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.registry = CollectorRegistry()
        running = Gauge("vllm:num_requests_running", "in the batch", registry=self.registry)
        running.set_function(lambda: len(self.running))
        waiting = Gauge("vllm:num_requests_waiting", "before it", registry=self.registry)
        waiting.set_function(lambda: len(self.waiting))
        used = Gauge("vllm:kv_cache_usage_perc", "share of the cache in use", registry=self.registry)
        used.set_function(lambda: sum(answer.length for answer in self.running) / (self.slots * CONTEXT))
        self.first, self.whole = (
            Histogram(f"vllm:{name}_seconds", "since the request came", buckets=BUCKETS, registry=self.registry)
            for name in ("time_to_first_token", "e2e_request_latency")
        )
        self.came = threading.Event()
        threading.Thread(target=self._compute, daemon=True).start()

    def submit(self, answer: Answer) -> None:
        self.waiting.append(answer)
        self.came.set()

    @torch.inference_mode()
    def _compute(self) -> None:
        torch.set_num_threads(1)
        gpt, free = Gpt(self.slots), list(range(self.slots))
        while True:
            if not self.running and not self.waiting:
                self.came.wait()
                self.came.clear()
            while free and self.waiting:
                answer = self.waiting.popleft()
                answer.slot = free.pop()
                self.running.append(answer)
            reading = next((answer for answer in self.running if answer.left), None)
            if reading is not None:
                self._turn(gpt, [reading], min(CHUNK, reading.left))
            if writing := [answer for answer in self.running if not answer.left]:
                self._turn(gpt, writing, 1)
            for answer in [answer for answer in self.running if answer.made >= answer.output]:
                self.running.remove(answer)
                self.whole.observe(time.monotonic() - answer.at)
                free.append(answer.slot)
                self.loop.call_soon_threadsafe(answer.done.set_result, answer.first_s)

    def _turn(self, gpt: Gpt, answers: list[Answer], new: int) -> None:
        tokens = torch.randint(VOCABULARY, (len(answers), new))
        where = torch.tensor([(answer.slot, answer.length) for answer in answers])
        gpt.forward(tokens, where[:, 0], where[:, 1])
        for answer in answers:
            answer.length += new
            answer.left = max(0, answer.left - new)
            if not answer.left:
                answer.made += 1
                if answer.made == 1:
                    answer.first_s = time.monotonic() - answer.at
                    self.first.observe(answer.first_s)


async def generate(request: web.Request) -> web.Response:
    said = await request.json()
    output = min(max(1, int(said["output"])), CONTEXT // 2)
    prompt = min(max(1, int(said["prompt"])), CONTEXT - output)
    engine = request.app[ENGINE]
    answer = Answer(float(said["at"]), prompt, output, engine.loop.create_future())
    engine.submit(answer)
    return web.json_response({"first_s": await answer.done})


async def metrics(request: web.Request) -> web.Response:
    return web.Response(body=generate_latest(request.app[ENGINE].registry), content_type="text/plain")


ENGINE = web.AppKey("engine", Engine)


async def make(slots: int) -> web.Application:
    app = web.Application()
    app[ENGINE] = Engine(slots, asyncio.get_running_loop())
    app.add_routes([web.post("/generate", generate), web.get("/metrics", metrics)])
    return app


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--slots", type=int, default=16)
    options = parser.parse_args()
    web.run_app(make(options.slots), host="127.0.0.1", port=options.port, access_log=None)


if __name__ == "__main__":
    main()
