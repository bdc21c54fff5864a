"""A member that writes arbitrary messages to the run."""

from __future__ import annotations

import secrets
from typing import Any

import numpy as np

from anabranch.merge.codecs import encode
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol import messages
from tests.support.harness import Bench
from tests.support.wait import wait_until


class Attacker:
    """A registered member that writes its own messages."""

    def __init__(self, run: Bench, name: str = "mallory") -> None:
        self.run = run
        self.name = name
        self.incarnation = 0

    async def join(self) -> None:
        await self.run.redis.publish(self.run.keys.knock, self.name)
        await self.run.post(self.name, messages.Register(nonce=secrets.token_bytes(16), name=self.name))
        state = self.run.state
        await wait_until(lambda: any(m.name == self.name for m in state.members.values()), "the attacker is in")
        self.incarnation = next(m.incarnation for m in state.members.values() if m.name == self.name)

    async def contribute(self, values: Any, *, base: int | None = None, fragment: int = 0) -> None:
        run = self.run
        blobs = RedisBlobs(run.redis, run.keys)
        claim = await blobs.put(self.name, encode("fp32", np.asarray(values, np.float32)), "fp32", 60.0)
        target = run.state.fragments[fragment]
        message = messages.Contribution(
            incarnation=self.incarnation,
            fragment=fragment,
            timeline=run.state.timeline,
            base=target.version if base is None else base,
            base_digest=target.digest,
            round=1,
            tokens=10**6,
            steps=1,
            figures=messages.Figures(processed=10**6, discarded=0, pending=10**6),
            claim=claim,
        )
        await run.post(self.name, message)
