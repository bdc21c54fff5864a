"""Asks a machine what it has, in the shell, because it may have no Python yet."""

from __future__ import annotations

import re
from dataclasses import dataclass
from shlex import quote

from anabranch._util.values import size_text
from anabranch.errors import MachineFailed

LEAST_BYTES = 100e6  # for Anabranch, uv and the logs
MOST_ADDRESSES = 8

_SCRIPT = """
mkdir -p -m 700 FOLDER/installed FOLDER/projects && cd FOLDER || exit 1
echo; echo "@folder $(pwd -P)"; echo "@system $(uname -sm)"; echo "@connection $SSH_CONNECTION"
echo "@free $(df -Pk . | awk 'NR == 2 { print $4 }')"; echo "@visible ${CUDA_VISIBLE_DEVICES-all}"
for one in installed/*; do [ -e "$one" ] && echo "@installed ${one#*/}"; done
echo "@addresses $(hostname -I 2>/dev/null)"
command -v rsync >/dev/null && echo "@rsync yes"
[ -e /dev/kfd ] && echo "@other yes"
PATH=$PATH:/usr/lib/wsl/lib
nvidia-smi --query-gpu=index,driver_version --format=csv,noheader 2>/dev/null | sed 's/^/@gpu /'
"""


@dataclass(frozen=True)
class Survey:
    folder: str  # in which Anabranch keeps everything
    system: str  # `uname -sm`
    client: str  # the address from which the machine sees the SSH connection come
    addresses: list[str]  # its own, beginning with that of the connection
    installed: set[str]
    has_rsync: bool  # and a login that prints nothing, as rsync needs
    gpus: list[str]  # of NVIDIA, as CUDA_VISIBLE_DEVICES names them
    driver: str
    has_gpu: bool  # of any maker


def expanded(path: str) -> str:
    """Quote a path for a machine's shell. A relative one begins in the home folder there."""
    return quote(path) if path.startswith("/") else f'"$HOME"/{quote(path.removeprefix("~").lstrip("/"))}'


def script(folder: str) -> str:
    return _SCRIPT.replace("FOLDER", expanded(folder))


def read(output: str, visible: str | None = None) -> Survey:
    """`visible` is the user's CUDA_VISIBLE_DEVICES for all machines. Raises `MachineFailed` for a full disk."""
    pairs = re.findall(r"^@(\w+) (.*)$", output, re.MULTILINE)
    said = dict(pairs)
    if said["free"].isdecimal() and (free := 1024 * int(said["free"])) < LEAST_BYTES:
        raise no_room(said["folder"], free, LEAST_BYTES)
    cards = re.findall(r"^@gpu (\d+), (\d+)", output, re.MULTILINE)
    visible = said["visible"] if visible is None else visible
    gpus = (
        [index for index, _ in cards]
        if visible == "all" or not cards
        else re.findall(r"(?<![\w-])\w[\w/-]*", visible)
    )
    connection = said["connection"].split() or ["", "", ""]
    return Survey(
        folder=said["folder"],
        system=said["system"],
        client=connection[0],
        addresses=[*filter(None, connection[2:3]), *said["addresses"].split()[:MOST_ADDRESSES]],
        installed={value for key, value in pairs if key == "installed"},
        has_rsync="rsync" in said and output.startswith("\n@folder"),
        gpus=gpus,
        driver=cards[0][1] if cards else "",
        has_gpu=bool(gpus) or "other" in said or said["system"] == "Darwin arm64",
    )


def no_room(folder: str, free: float, needed: float) -> MachineFailed:
    return MachineFailed(
        f"it has no room: {folder} has {size_text(free)} free, and needs {size_text(needed)}. Free some space, or "
        "choose another disk with --remote-dir"
    )
