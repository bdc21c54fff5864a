"""The worker's side of a script's job: what `JobWorker` and `LoopWorker` share, and `job_worker/` itself.

`selection.py` asks the host which job a script belongs to, and `optimizer/` adapts its optimizer's steps.
Only rank 0 talks to the run, through `host_client.py` and `facts.py`. `LoopWorker` is in `frontends/unchanged_loop/`.
"""
