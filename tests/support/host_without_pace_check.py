"""Runs Anabranch's command line with a host that never compares a job's pace with that of one worker.

The tests' tiny loops are always faster alone. A host notices that after a minute, and leaves the job to one worker,
which then saves its own weights. The machine's load would thus decide whether a test's workers save the same model.
`test_never_later.py` tests the pace check in virtual time.
"""

import math

from anabranch.cli import main
from anabranch.orchestrator.core.job import pace_check

if __name__ == "__main__":
    pace_check.MIN_WINDOW_S = math.inf
    main()
