"""`launch --estimate`: measures a script in a brief run, and asks the planner what further GPUs would gain.

`measuring.py` runs the script as the only worker of a private host, within the limits of `protection.py`. That gives
it a `linked_copy.py` of the project, and the libraries' `caches.py`.
`observer.py` turns that host's state into a `profile.py`. With --on, `machines.py` collects one from each machine.
`forecast.py` puts the profiles on links for the planner, and `report.py` words its answers.
"""
