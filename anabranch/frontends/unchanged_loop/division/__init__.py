"""Divides the calls of a loop's model among the replicas, while each script keeps its whole batch.

Suppose that two workers have a batch of 64 pictures. Each runs the model on 32 of them, and gets the other 32 rows
of the outputs from its peer. Both scripts then compute the loss, the accuracy and their decisions from all 64 rows,
as they do alone. The backward pass enters the model only through a worker's own rows, and lockstep adds the results.

The loss may thus combine the examples in any way. Only the model must treat them independently, and `trial.py` tries
that. `divider.py` decides which calls are divided, `rows.py` cuts one, and `joining.py` puts its outputs together.
"""
