"""The small states that belong with an optimizer's, such as a gradient scaler's. A warm start carries them too."""

from __future__ import annotations

import logging
from typing import Any, Protocol

log = logging.getLogger("anabranch.worker")


class Stateful(Protocol):
    """An optimizer, a scheduler, a gradient scaler, or anything else with their two methods."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state_dict: dict[str, Any], /) -> Any: ...


class AttachedStates:
    """Collects such states for a joiner, or gives a peer's to their holders, which may be created only later."""

    def __init__(self) -> None:
        self._holders: dict[str, Stateful] = {}
        self._received: dict[str, Any] = {}

    def attach(self, name: str, holder: Stateful) -> None:
        """The holder's state must fit into JSON."""
        self._holders[name] = holder
        self._deliver()

    def collect(self) -> dict[str, Any]:
        return {name: holder.state_dict() for name, holder in self._holders.items()}

    def receive(self, states: dict[str, Any]) -> None:
        self._received = dict(states)
        self._deliver()

    def _deliver(self) -> None:
        for name in self._received.keys() & self._holders.keys():
            try:
                self._holders[name].load_state_dict(self._received.pop(name))
            except (LookupError, TypeError, ValueError) as error:
                log.warning("the peer's state of the %s cannot be used: %r", name, error)
