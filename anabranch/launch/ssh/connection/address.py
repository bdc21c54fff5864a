"""A machine as the user names it in `--on`."""

from __future__ import annotations

import re
from dataclasses import dataclass

from anabranch.errors import UsageError

LOCAL = "local"  # the launching machine

_ADDRESS = re.compile(
    r"(?P<user>\w[\w.@+-]*@)?"
    r"(?:(?P<name>\w[\w.-]*)|\[(?P<ipv6>[\da-fA-F:][\w:.%]*)\])"
    r"(?::(?P<port>\d{1,5}))?",
    re.ASCII,
)


@dataclass(frozen=True)
class Address:
    """A machine's SSH address, `[USER@]HOST[:PORT]`. Empty parts come from the user's SSH configuration."""

    user: str  # with its @
    host: str
    port: str

    @classmethod
    def parse(cls, text: str) -> Address:
        """Raise `UsageError` for anything else, which ssh might take for an option."""
        found = _ADDRESS.fullmatch(text)
        if found is None or not 0 < int(found["port"] or 22) < 2**16:
            raise UsageError(
                f"{text!r} is not a machine: write [USER@]HOST[:PORT], a name from ~/.ssh/config, or local"
            )
        return cls(found["user"] or "", found["name"] or found["ipv6"], found["port"] or "")

    @property
    def words(self) -> list[str]:
        """The arguments of ssh that select this machine."""
        port_option = ["-p", self.port] if self.port else []
        return [*port_option, self.user + self.host]


def bracketed(host: str) -> str:
    """Return a host in the form in which a colon may follow it."""
    return f"[{host}]" if ":" in host else host
