"""The decisions of a job in lockstep, whose workers sum their gradients in every step.

A *replica* is a worker that has the job's weights and optimizer state, and makes every step. A *deal* divides one
step among the replicas. The step is *committed* once all of them have answered that deal and every fragment of their
gradients is summed. These invariants hold:

- A committed step has each of its examples exactly once. If a replica is lost, the whole step is dealt again. Only
  a plain loop cannot repeat a step, so its replicas then send what they have, and that one step has fewer examples.
- An answer counts only for the deal that it names, so a late gradient never enters another step.
- A *lineage* names the state after a committed step. A worker becomes a replica only if it has the job's lineage,
  or loads a *snapshot* of it.
- The run's model always has the weights of one snapshot, since all of its fragments are committed together.

`steps.py` takes the events. `deals.py` issues the next deal, with the members that `replicas.py` admits and the
parts and the codec that `division.py` chooses. `comparison.py` notices replicas that differ, and `fallback.py`
changes the job to local steps.
"""
