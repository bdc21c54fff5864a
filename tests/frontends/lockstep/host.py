"""Runs Anabranch's command line with a host that takes its replicas' speeds from their names.

A tiny model's step takes milliseconds, and the pauses of a busy machine take longer. With measured speeds, the
machine's load would decide which worker gets the largest part, and whether a worker gets any.
"""

from unittest import mock

from anabranch.orchestrator.core.lockstep import deals
from tests.support import host_without_regrouping

SPEEDS = {"medium": 0.6, "slow": 0.25}  # Every other worker has 1.

_divide = deals._divide


def _divide_by_names(state, job, lockstep):
    def shares(_, workers):
        return {number: SPEEDS.get(state.members[number].name, 1.0) for number in workers}

    with mock.patch.object(deals, "_shares", shares):
        _divide(state, job, lockstep)


if __name__ == "__main__":
    deals._divide = _divide_by_names
    host_without_regrouping.main()
