"""The model's side of a session: the synchronized tensors, their parameter store and the optimizer state."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import torch

from anabranch.errors import LayoutMismatch
from anabranch.merge.fragments import Layout
from anabranch.merge.names import BaseCodec
from anabranch.queue.protocol.messages import Claim
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.export.adapter_checks import check_exportable
from anabranch.workers.member.client import Client
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.versions.adoption import ParameterStore
from anabranch.workers.member.versions.final_model import final_fragments
from anabranch.workers.member.versions.warm_start import StateStore, WarmStart
from anabranch.workers.model import exact_parameters
from anabranch.workers.model.attached_states import AttachedStates
from anabranch.workers.model.comparison import compare
from anabranch.workers.model.description import full_description
from anabranch.workers.model.fingerprint import fingerprint, is_readable
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.samples import unequal
from anabranch.workers.model.selection import follow
from anabranch.workers.model.store_choice import store_class
from anabranch.workers.model.tensors import Buffer, Selection, buffers_of, layout_of, names_in, plain_name, unwrapped
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.session.background import Background
from anabranch.workers.session.participation import Companion

log = logging.getLogger("anabranch.worker")


@dataclass(eq=False, repr=False)
class LocalModel:
    """The model and its optimizers, as a session's parts share them.

    The I/O thread calls `prepare` once it has read the run's record, which sets `layout` and `store`. The training
    thread calls the other methods afterwards, between two steps.
    """

    selection: Selection
    optimizers: list[torch.optim.Optimizer]
    companion: Companion
    offload_base: bool
    processor: object
    allow_differences: bool
    step: int | None = None  # of the checkpoint that the script has loaded
    wants_exact_tensors: bool = False  # in a run whose model this worker supplies
    wants_float32_base: bool = False  # likewise
    is_of_task: bool = False  # No script then saves the model.
    initial_step: int | None = None  # `step` of the worker whose model became the run's
    adopter: Adopter = field(default_factory=Adopter)
    # `prepare` fills this in place before the client reads it.
    description: dict[str, Any] = field(default_factory=lambda: {"extra": []})
    joined_before_model: bool = False  # whether the run had no model yet when the tensors were selected
    buffers: dict[str, Buffer] = field(default_factory=dict)  # synchronized buffers
    attached: AttachedStates = field(default_factory=AttachedStates)
    layout: Layout | None = None
    store: TorchStore | None = None
    _prepared: tuple[RunRecord, ParameterStore] | None = field(default=None, init=False)
    _state: StateStore | None = field(default=None, init=False)  # created at the first warm-start exchange

    def prepare(self, record: RunRecord) -> tuple[ParameterStore, Layout]:
        """Select the tensors to synchronize. Runs in the background thread while the training thread waits."""
        selection = self.selection
        self.joined_before_model = record.layout is None
        if record.layout is not None:
            follow(selection, record.layout, record.description)
        self.buffers = buffers_of(selection, record.spec.merge, copies=self._copies_buffers(record))
        exact = self._exact_names(record)
        layout = layout_of(record.spec, selection, self.buffers, exact, self._base_codec(record, exact))
        if record.layout is not None and (difference := layout.first_difference(record.layout)) is not None:
            raise LayoutMismatch(f"this model differs from the run's: {difference}")
        check_exportable(unwrapped(selection), is_required=self.is_of_task and record.layout is None)
        self.layout = layout
        self.description.clear()
        self.description |= full_description(selection, self.processor, self.buffers)
        if self.step is not None:
            self.description["step"] = self.step
        else:
            named = ((plain_name(name), p) for name, p in unwrapped(selection).named_parameters())
            self.description["initial"] = fingerprint(
                {n: p for n, p in named if p.requires_grad and is_readable(p)}, 4
            )
        self.compare(record)
        if self.buffers:
            size_mb = sum(4 * buffer.shape.numel() for buffer in self.buffers.values()) / 1e6
            log.info("%d buffers are synchronized (%.3g MB; merge.buffers)", len(self.buffers), size_mb)
        wished = record.spec.rounds.fragments
        count = len(layout.fragments)
        if wished > count:
            log.info("the model has only %d tensors, each a fragment, although rounds.fragments = %d", count, wished)
        kind = store_class(selection, layout, record.spec.workers)
        own = kind(selection, layout, self.buffers, offload_base=self.offload_base, adopter=self.adopter)
        self.store = own
        self._prepared = record, self.companion.store(own, layout)
        return self._prepared[1], layout

    def prepare_again(self, record: RunRecord) -> tuple[ParameterStore, Layout]:
        """Use the same store in another run. A second one would need as much of the device's memory again."""
        assert self._prepared is not None
        assert self.layout is not None
        self._prepared = record, self._prepared[1]
        return self._prepared[1], self.layout

    def _copies_buffers(self, record: RunRecord) -> bool:
        return record.layout is None or bool(record.layout.copied_names)

    def _exact_names(self, record: RunRecord) -> Collection[str]:
        if record.layout is not None:
            return record.layout.exact_names
        if self.wants_exact_tensors:
            return exact_parameters.choose_exact(self.selection)
        return ()

    def _base_codec(self, record: RunRecord, exact: Collection[str]) -> BaseCodec:
        if record.layout is not None:
            return record.layout.base
        is_possible = record.spec.workers.broadcast == "int4"
        dtypes = exact_parameters.rounded_dtypes(self.selection, exact)
        if self.wants_float32_base and is_possible and dtypes and torch.bfloat16 not in dtypes:
            return "fp32"
        return "bf16"

    def compare(self, record: RunRecord) -> None:
        compare(self.selection, self.description, record.description, allow=self.allow_differences)
        step = record.description.get("step")  # Another member wrote it.
        self.initial_step = step if isinstance(step, int) and step >= 0 else None
        if any(unequal(self.description.get("initial", {}), record.description.get("initial", {}))):
            self.initial_step = 0  # The run does not have this worker's checkpoint, and nobody has named its step.

    def load(
        self,
        connection: RunConnection,
        within_s: float,
        incarnation: Incarnation | None,
        *,
        left: bool = False,
        published: Claim | None = None,
    ) -> None:
        """Replace the weights with the exact global model, or with a `published` checkpoint.

        The versions that the `incarnation` holds are reused. If it has `left`, its last merge is awaited first.
        """
        assert self._prepared is not None
        assert self.layout is not None
        record, store = self._prepared
        fragments = final_fragments(
            connection,
            record,
            self.layout,
            within_s,
            left=incarnation if left else None,
            published=published,
            leftovers=incarnation.leftovers() if incarnation is not None else None,
        )
        for fragment, theta in fragments:
            store.load(fragment, theta)
            self.companion.adopted([fragment])

    def has_precise_base(self) -> bool:
        """Whether the global weights that this worker holds have the precision of its parameters."""
        assert self._prepared is not None
        assert self.layout is not None
        if "fp32" in (self.layout.base, self._prepared[0].spec.workers.broadcast):
            return True
        return exact_parameters.rounded_dtypes(self.selection, self.layout.exact_names) <= {torch.bfloat16}

    def show_exact(self, client: Client, within_s: float) -> None:
        """Give an unsharded model the exact global weights, until its store is `reset`. The bases stay rounded."""
        assert self._prepared is not None
        assert self.layout is not None
        assert self.store is not None
        record = self._prepared[0]
        leftovers = client.current.leftovers() if client.current is not None else None
        for fragment, theta in final_fragments(client.connection, record, self.layout, within_s, leftovers=leftovers):
            self.store.show(fragment, theta)

    def reset_non_finite(self) -> None:
        from anabranch.workers.model.optimizer_state import reset_non_finite

        self.companion.recovered()
        count = reset_non_finite(self.optimizers, self.adopter.copies.keys, self.companion.agree)
        if count:
            log.warning(
                "training diverged (NaN or infinity): continuing from the global model, and resetting the "
                "optimizer state of %d parameters. If this recurs, lower the learning rate or check the data",
                count,
            )

    def exchange_state(self, warm: WarmStart, background: Background, *, warming_up: bool) -> bool:
        """Send the optimizer state to a joining worker, or load a peer's. Returns whether it was loaded."""
        if warm.discard_parts and self._state is not None:
            warm.discard_parts = False
            self._state.drop()
        if not warm.wanted and warm.arrived is None:
            return False
        from anabranch.workers.model.optimizer_state import OptimizerState, exchange

        if self._state is None:
            assert self.layout is not None
            names = names_in(self.layout)
            own = OptimizerState(self.selection, self.optimizers, names, self.adopter.copies.keys, self.attached)
            self._state = self.companion.state_store(own)
        return exchange(warm, self._state, background.call_soon, wanted=warming_up and self.companion.may_take_over())
