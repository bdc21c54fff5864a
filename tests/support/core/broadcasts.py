"""Sample broadcast instructions."""

from __future__ import annotations

from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import claim

VERDICT = msg.Verdict(incarnation=7, fragment=0, base=4, applied=False, tokens=100, reason="late")
MERGED = msg.Merged(
    round=3,
    fragment=0,
    timeline="0-x",
    version=5,
    claim=claim("_"),
    closed="all arrived",
    verdicts=[VERDICT],
    tokens=900,
    reason="why",
)
MESSAGES: list[msg.Message] = [
    msg.Welcome(name="a", nonce=b"n" * 16, incarnation=7),
    msg.Refused(name="a", nonce=b"n" * 16, reason="full", retry=True),
    msg.SendInit(incarnation=7),
    msg.Born(timeline="0-x"),
    msg.Call(round=3, fragment=1, timeline="0-x", base=4, called=[7, 8]),
    MERGED,
    msg.Abandoned(round=3, fragment=1, base=4, reason="quorum 1/2"),
    msg.Verdicts(verdicts=[VERDICT]),
    msg.Resend(incarnation=7, fragment=1, base=4),
    msg.Closed(incarnations=[7], reason="over"),
    msg.Setting(key="rounds.quorum", value=2),
    msg.Pause(),
    msg.Resume(),
    msg.Stop(reason="enough"),
]
