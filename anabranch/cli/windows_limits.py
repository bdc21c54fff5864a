"""Refuses what Windows cannot do, and names the commands that work instead."""

from anabranch._util import system
from anabranch.errors import UsageError

#: These start a host or a part of one. There is no Redis server for Windows that could come with Anabranch.
_HOSTING = ("up", "demo", "chaos", "synchronizer", "merger")
_JOINING = (
    'To train on this PC, start `anabranch up` there, and type `anabranch launch --per-gpu "URL" -- python train.py` '
    "here, with the URL that it prints (docs/guides/windows.md)"
)
_ELSEWHERE = "run this command in WSL (`wsl --install`), or on Linux or macOS"


def check_command(name: str) -> None:
    if name in _HOSTING:
        refuse("Windows can join a run but cannot host one")
    if name == "attach":
        refuse("`attach` follows a launch with --on, which Windows cannot make")


def refuse(reason: str) -> None:
    """Raise `UsageError` on Windows, and do nothing elsewhere."""
    if system.IS_WINDOWS:
        raise UsageError(f"{reason}: {_ELSEWHERE}. {_JOINING}")
