"""One worker's part in a shared job. Every front end drives the same `JobWorker`.

`selection.py` asks the host which job a script belongs to, and `admission.py` enters that job. `worker.py` then hands
out the job's steps, with the help of `progress.py`, `micro_batches.py`, `optimizer/`, `evaluation/` and `result.py`.
Only rank 0 talks to the run, through `host_client.py` and `facts.py`.
"""
