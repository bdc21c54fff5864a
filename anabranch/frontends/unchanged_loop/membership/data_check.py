"""Compares the data of a loop that reads a stream, or has no loader, with that of the job's first worker.

No outline describes such data. A batch alone proves nothing, since a script may draw it from an unseeded generator.
Neither does a file alone, since a cache may contain the time at which it was written. Together they do: `train.bin`
has another content here, and the model gets other tokens. All workers must read a stream alike, so for that the
first batch suffices.
"""

from __future__ import annotations

from typing import Any

from anabranch.errors import DatasetMismatch
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.returning import files_fact
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.hook.options import LaunchOptions, launched
from anabranch.identity.comparison import are_close
from anabranch.identity.disclosure.keys import script_key
from anabranch.identity.inputs import data_files
from anabranch.workers.sampling.examples import BatchSample


class DataCheck:
    """Raises `DatasetMismatch` if this worker has other data than the job. Call `after_step` after each step."""

    def __init__(self, admitted: Admitted, source: LoaderPass | None) -> None:
        self._facts = admitted.facts
        self._files = admitted.data_files or {}
        self._stream = None if source is None else source.first_batch
        # A script that returns to its job has other batches, and has been compared at its first start.
        self._is_due = admitted.data_files is not None and not admitted.resumed_steps

    def after_step(self, first_inputs: BatchSample | None) -> None:
        """`first_inputs` describes the model's first call in the job, once that was made."""
        if not self._is_due:
            return
        if self._stream is not None:
            stream = self._stream._replace(floats=[])  # Each machine may decode and augment in its own way.
            self._stream = None
            if self._differs("first batch of the stream", stream):
                raise DatasetMismatch(
                    "the stream begins with other examples here than on the job's first worker. Workers need the "
                    "same data in the same order: copy the files, sort their list, and seed every generator that "
                    "shuffles"
                )
        if first_inputs is None:
            return
        self._is_due = False
        theirs = self._facts.agree(files_fact(), self._files)
        other_files = {name for name, content in self._files.items() if theirs.get(name, content) != content}
        if self._differs("first inputs", first_inputs) and other_files:
            names = ", ".join(name for name in data_files() if script_key().digest(name, 8) in other_files)
            raise DatasetMismatch(
                f"this machine has other data than the job's first worker: {names} differs, and so does the batch "
                "that the model gets. Copy the data from one machine to the others"
            )

    def _differs(self, what: str, sample: BatchSample) -> bool:
        """Only launches with the same random start can be expected to draw the same batch."""
        key = script_key()
        ours: list[Any] = [key.digest(sample.exact), key.blurred(sample.floats)]
        exact, floats = self._facts.agree(f"{what} {key.digest((launched() or LaunchOptions('')).draw)}", ours)
        return exact != ours[0] or not are_close(ours[1], floats)
