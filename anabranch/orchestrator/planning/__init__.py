"""Decides who trains a script's job, with which share, stride and sync interval H (docs/design/algorithm.md).

`search.best_plan` is a pure function of a `Situation`. It divides the work by `shares.py`, predicts each candidate's
time by `cost.py`, and keeps the quality by `stride.py` and `drift.py`.

`lockstep.py` compares that plan with lockstep, which a job keeps unless it is much slower.

`planner.py` and `lockstep_planner.py` apply these to a run, with the inputs that `measurements.py` and `network.py`
gather. The core gets each plan as a journaled event, so a replay needs none of this package, and a change here needs
no new revision.
"""
