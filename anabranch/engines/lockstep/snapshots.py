"""Gives the host a replica's weights and optimizers, and takes those of another replica from it."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from anabranch.engines.attachments import outlasting_outages
from anabranch.engines.host_client import RESULT_TIMEOUT_S
from anabranch.engines.lockstep.optimizer_states import load_states, pack_states
from anabranch.engines.lockstep.transfers import StepTransfers
from anabranch.errors import ServerError, StateUnusable
from anabranch.merge.codecs import encode
from anabranch.queue.protocol.messages import Claim, Deal, Published, StepSnapshot, pack
from anabranch.workers.model.attached_states import Stateful
from anabranch.workers.session.controls import Controls

log = logging.getLogger("anabranch.worker")

MAX_STATE_BYTES_PER_PARAMETER = 64
MAX_STATE_HEADER_BYTES = 1 << 26


class Snapshots:
    """Publishes and loads the snapshots of one worker, in its training thread."""

    def __init__(
        self, controls: Controls, transfers: StepTransfers, holders: Sequence[Stateful], resumed_step: int
    ) -> None:
        """The script has loaded the `holders` from its own checkpoint if its `resumed_step` is above 0."""
        assert controls.store is not None
        assert controls.layout is not None
        self._controls = controls
        self._store = controls.store
        self._layout = controls.layout
        self._transfers = transfers
        self._holders = holders
        self._resumed_step = resumed_step

    def publish(self, deal: Deal, *, is_pause: bool) -> None:
        """Answer a deal that asks this worker for a snapshot, unless it must leave or move meanwhile."""
        weights = self._upload_weights()
        if weights is None:
            return
        optimizers = None
        problem = ""
        if deal.needs_optimizers:
            try:
                optimizers = self._transfers.store(pack_states(self._holders), "safetensors")
            except StateUnusable as error:
                problem = f"{error}, which cannot be sent to another worker"
        if optimizers or problem or not deal.needs_optimizers:
            self._transfers.post(
                Published(
                    incarnation=self._controls.client.incarnation,
                    deal=deal.number,
                    weights=weights,
                    optimizers=optimizers,
                    problem=problem,
                    is_of_pause=is_pause,
                )
            )

    def expect_own_weights(self) -> None:
        """Let this worker's weights stand in for the download of the coming snapshot, if they prove to be equal."""
        incarnation = self._controls.membership.incarnation()
        for fragment in self._layout.fragments:
            incarnation.expect_version(fragment.index, self._store.initial(fragment.index))

    def _upload_weights(self) -> Claim | None:
        """Only one fragment at a time takes memory."""
        claims = []
        for fragment in self._layout.fragments:
            claim = self._transfers.store(encode("fp32", self._store.initial(fragment.index)), "fp32")
            if claim is None:
                return None
            claims.append(claim.model_dump())
        return self._transfers.store(memoryview(pack(claims)), "msgpack")

    def load(self, snapshot: StepSnapshot, *, is_first: bool) -> bool:
        """Return whether this worker now has the snapshot's state. Only a job's first replica may lack a part."""
        if not self.load_weights():  # The host deals the step again when it hears of that.
            return False
        has_state = self._load_optimizers(snapshot)
        if is_first and not has_state and not self._controls.stopped():
            log.warning(
                "the run lacks the optimizer's state of step %d, so the job continues without it", snapshot.step
            )
        return has_state or is_first

    def load_weights(self) -> bool:
        """Return whether the model has got the run's weights."""
        try:
            self._controls.load_final(outlasting_outages(RESULT_TIMEOUT_S), None)
        except ServerError:
            return False
        self._store.placement.vacate()  # No version is applied to the copy of the weights that it keeps.
        self._controls.weight_checks.after_adoption()
        return True

    def _load_optimizers(self, snapshot: StepSnapshot) -> bool:
        """Return whether the optimizers now have their state after the snapshot's step."""
        has_own = snapshot.step == self._resumed_step
        # The script's checkpoint is newer than a snapshot before it: its scheduler has seen that step's evaluation.
        is_outdated = has_own and snapshot.is_of_pause and bool(getattr(self._holders[0], "state", None))
        if snapshot.optimizers is None or is_outdated:
            return has_own
        limit_bytes = MAX_STATE_BYTES_PER_PARAMETER * self._layout.size + MAX_STATE_HEADER_BYTES
        download = self._transfers.download(snapshot.optimizers, limit_bytes)
        payload = download.result() if self._transfers.await_all([download]) else None
        self._transfers.forget()
        if payload is None:
            return has_own
        load_states(self._holders, payload)
        return True
