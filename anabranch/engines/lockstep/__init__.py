"""A worker's side of a job in lockstep. `orchestrator/core/lockstep/` defines its terms, and makes its decisions.

`job_worker/lockstep.py` drives these parts. `pieces.py` loads a worker's examples, `pace.py` times them, and
`replica.py` follows the host's deals. It sends `gradients.py` and `samples.py` through `transfers.py`, and gives or
takes `snapshots.py` with `optimizer_states.py`. `overlap.py` lets fragments leave during the backward pass.
"""
