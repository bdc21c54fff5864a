"""Runs Anabranch's command line with a host that keeps every worker that can train.

The tests' tiny loops are always faster alone. A host soon notices that, and leaves the job to one worker, which then
saves its own weights. The machine's load would thus decide whether a test's workers save the same model. In lockstep,
it would decide whether a worker becomes a spare, and whether the job changes to local steps.
`tests/orchestrator/` tests those decisions in virtual time.
"""

import math

from anabranch import cli
from anabranch.orchestrator.planning import lockstep, switching


def main():
    switching.REGROUP_S = math.inf
    lockstep.NOTICEABLE_S = math.inf
    cli.main()


if __name__ == "__main__":
    main()
