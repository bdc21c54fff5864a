"""Turns the refusals that arrive as sentences into fields. No other module may look at their words.

The message schemas up to 10 give these refusals no field for their kind, and their readers reject unknown fields. A
synchronizer therefore keeps sending the sentences below for as long as workers of those schemas may join its run.
`tests/queue/protocol/test_refusals.py` holds the sentences of the releases, and compares today's with them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from anabranch.queue.protocol.messages import FULL, Refused

NO_MODEL = "there is no model yet"
NO_LOCATION = "this synchronizer has no checkpoint location; pass --dir or --checkpoints"

_FINGERPRINTS = re.compile(r"\(fingerprint \w*\)[^(]*\((?P<of_the_run>\w*)\)")
_PLACEHOLDER = re.compile(r" \((fingerprint )?0+\)")


@dataclass(frozen=True)
class DataRefusal:
    """Why the run leases no data to a worker.

    Attributes:
        text: The reason, for people.
        run_fingerprint: The first digits of the fingerprint of the run's dataset, if the worker has another dataset.
    """

    text: str
    run_fingerprint: str | None = None

    @property
    def is_other_dataset(self) -> bool:
        return self.run_fingerprint is not None

    @property
    def text_without_placeholders(self) -> str:
        """A script sends zeros instead of a fingerprint, which would mean nothing to its user."""
        return _PLACEHOLDER.sub("", self.text)


def data_refusal(reason: str) -> DataRefusal | None:
    """Read the field `refused` of `Leases`, which is empty unless the request was refused."""
    if not reason:
        return None
    fingerprints = _FINGERPRINTS.search(reason)
    if fingerprints is None:
        return DataRefusal(reason)
    return DataRefusal(reason, fingerprints["of_the_run"])


def is_run_full(refused: Refused) -> bool:
    """Whether this refusal lasts until another member leaves."""
    return refused.retry and refused.reason.startswith(FULL)


def had_nothing_to_write(reason: str) -> bool:
    """Whether a checkpoint is missing only because the run has no model yet, or no location for checkpoints."""
    return reason.endswith((NO_MODEL, NO_LOCATION))
