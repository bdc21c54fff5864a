"""Notices changes of a model that must not, or cannot, reach the other workers."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from anabranch.workers.model.loaded_weights import LoadedWeights
from anabranch.workers.model.own_writes import OwnWrites
from anabranch.workers.model.tensors import trainable
from anabranch.workers.model.unsynchronized import Watch
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.membership import Membership

log = logging.getLogger("anabranch.worker")


@dataclass(eq=False, repr=False)
class WeightChecks:
    """Watches for tensors that change without being synchronized, and for weights that a script loads or edits.

    The training thread calls `begin` once it has joined, `after_step` in each step, `after_adoption` whenever
    Anabranch itself has written the weights, and `close` before it sends its last contributions.
    """

    membership: Membership
    local: LocalModel
    _unsynchronized: Watch | None = field(default=None, init=False)
    _loaded: LoadedWeights | None = field(default=None, init=False)
    _writes: OwnWrites | None = field(default=None, init=False)
    _has_discarded_load: bool = field(default=False, init=False)

    def begin(self) -> None:
        self._stop_watching_loads()
        self.after_adoption()
        local = self.local
        identity = self.membership.client.identity
        is_worker = identity.role == "worker"
        self._unsynchronized = Watch(local.selection, local.buffers, trains=is_worker)
        if is_worker and not identity.task:  # Only a user's script loads weights.
            parameters = [parameter for _, parameter in trainable(local.selection)]
            self._loaded = LoadedWeights(parameters, local.optimizers)

    def after_step(self) -> None:
        self.look_for_unsynchronized()
        if self._writes is not None:
            self._writes.compare()
        if self._loaded is not None and self._loaded.stepped():
            self._discard_loaded_weights()

    def look_for_unsynchronized(self) -> None:
        if self._unsynchronized is not None:
            self._unsynchronized.look()

    def _discard_loaded_weights(self) -> None:
        local = self.local
        assert local.store is not None
        log.warning(
            "the model's weights were replaced between two steps, which is not a contribution: continuing from the "
            "global model without the unsent work. Load initial weights before joining"
        )
        with local.store.distrusted():
            local.companion.adopted(self.membership.incarnation().learner.recover())
        self._has_discarded_load = True
        self.after_adoption()

    def take_discarded_load(self) -> bool:
        """Whether weights that the script had loaded were discarded since the last call."""
        has_discarded = self._has_discarded_load
        self._has_discarded_load = False
        return has_discarded

    def accept_small_writes(self) -> None:
        if self._loaded is not None:
            self._loaded.accept_small_writes()

    def after_adoption(self) -> None:
        if self._loaded is not None:
            self._loaded.adopted()
        if self._writes is not None:
            self._writes.mark()

    def watch_own_writes(self) -> None:
        self._writes = OwnWrites(self.local.selection, self.local.optimizers)

    def own_writes(self) -> str:
        """As `OwnWrites.look`, after `watch_own_writes`."""
        return "" if self._writes is None else self._writes.look()

    @property
    def step_began_with_loaded_weights(self) -> bool:
        """Ask after the optimizer's step. `after_step` would then discard these weights."""
        return self._loaded is not None and self._loaded.were_loaded

    def script_has_replaced_weights(self) -> bool:
        """Ask between two steps. This waits for the device."""
        return self._loaded is not None and self._loaded.are_replaced()

    def close(self) -> bool:
        """Stop watching the weights. Return whether the script has replaced them since the last step."""
        if self._writes is not None:
            self._writes.close()
        return self._stop_watching_loads()

    def _stop_watching_loads(self) -> bool:
        loaded = self._loaded
        self._loaded = None
        return loaded is not None and loaded.close()
