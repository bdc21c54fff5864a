"""Finds the rules by which a journal was decided: those of the live core, or a frozen copy of an earlier one.

`frozen/revision_N.zip` has the source of the core and of `journal.py` at revision N. It serves all revisions since
the last archive. It shares the messages and the settings with the live code, which reads their older forms anyway.
A journal only chooses among these archives by a number, so nothing of a run folder is ever executed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

from anabranch._version import VERSION
from anabranch.errors import MalformedMessage, UsageError
from anabranch.orchestrator.core.events import MergeFinished, Received
from anabranch.orchestrator.core.instructions import Merge, Send
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import REVISION, State
from anabranch.orchestrator.replay import frozen
from anabranch.queue.protocol.messages import unpack

LIVE_PACKAGE = "anabranch.orchestrator"
FROZEN_FOLDER = Path(frozen.__file__).parent
PREFIX = "revision_"


@dataclass(frozen=True)
class RevisionRules:
    """The classes and functions of one revision of the decision core, live or frozen, for replaying its journals.

    A frozen class resembles the live one, but is another.
    """

    core: type[Core]
    decisions: type[Decisions]
    received: type[Received]
    merge_finished: type[MergeFinished]
    merge: type[Merge]
    send: type[Send]
    image: Callable[[State], bytes]
    from_image: Callable[[bytes], State]
    goodput: Callable[[State], float | None]
    journal: ModuleType


def frozen_archives() -> dict[int, Path]:
    return {int(path.stem.removeprefix(PREFIX)): path for path in FROZEN_FOLDER.glob(f"{PREFIX}*.zip")}


def revision_of(image: bytes) -> int:
    try:
        revision = unpack(image)["state"].get("revision", 1)
    except (AttributeError, LookupError, TypeError):
        raise MalformedMessage("the image is damaged: it has no state") from None
    if type(revision) is not int or revision < 1:
        raise MalformedMessage(f"the image is damaged: its revision is {revision!r:.40}")
    return revision


def rules_of(revision: int) -> RevisionRules:
    if revision > REVISION:
        raise UsageError(
            f"the journal has revision {revision} of the host's rules, and this release ({VERSION}) knows 1 to "
            f"{REVISION}: install the release that wrote it, or a later one"
        )
    return _load(LIVE_PACKAGE if revision == REVISION else _frozen_package(revision))


@cache
def _frozen_package(revision: int) -> str:
    """Make the package with this revision's rules importable, and return its name."""
    archives = [path for last, path in sorted(frozen_archives().items()) if last >= revision]
    if not archives:
        raise UsageError(f"{FROZEN_FOLDER} lacks the rules of revision {revision}: install Anabranch again")
    frozen.__path__.append(str(archives[0]))
    return f"{frozen.__name__}.{archives[0].stem}"


@cache
def _load(package: str) -> RevisionRules:
    port = import_module(f"{package}.core.port")
    events = import_module(f"{package}.core.events")
    instructions = import_module(f"{package}.core.instructions")
    stored_state = import_module(f"{package}.core.stored_state")
    return RevisionRules(
        core=port.Core,
        decisions=port.Decisions,
        received=events.Received,
        merge_finished=events.MergeFinished,
        merge=instructions.Merge,
        send=instructions.Send,
        image=stored_state.image,
        from_image=stored_state.from_image,
        goodput=import_module(f"{package}.core.status.goodput").goodput,
        journal=import_module(f"{package}.replay.journal"),
    )
