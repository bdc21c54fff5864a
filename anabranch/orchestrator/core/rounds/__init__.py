"""The rounds in which a fragment gets its next version.

`opening.py` opens a round and calls the workers that `eligibility.py` allows. `judgement.py` validates their
contributions. `closing.py` waits for the quorum and the window of `grace.py`, and orders a merge with the weights of
`credit.py`. `outcomes.py` then gives every contribution its verdict. `stages.py` has a round's states.

`inner_steps.py` chooses the sync interval H, unless a job's plan does (`short_interval.py`).
"""
