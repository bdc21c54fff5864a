"""Asks a machine what it has, in the shell, because it may have no Python yet."""

from __future__ import annotations

import re
from dataclasses import dataclass

from anabranch._util.values import size_text
from anabranch.errors import MachineFailed
from anabranch.launch.local import gpus
from anabranch.launch.ssh.machines import login
from anabranch.launch.ssh.remote.gpu_probe import Backend

MIN_FREE_BYTES = 100e6  # for Anabranch, uv and the logs
MAX_ADDRESSES = 8

# The folder itself may be the user's, with other things in it. Only our folders within it become private.
_BEFORE_LOGIN = """
(umask 077; mkdir -p FOLDER/installed FOLDER/projects) && cd FOLDER || exit 1
(umask 077; mkdir -p store .cache; chmod go-rwx installed projects store .cache) 2>/dev/null
echo; echo "@folder $(pwd -P)"; echo "@system $(uname -sm)"; echo "@connection $SSH_CONNECTION"
echo "@free $(df -Pk . | awk 'NR == 2 { print $4 }')"
for one in installed/*; do [ -e "$one" ] && echo "@installed ${one#*/}"; done
echo "@addresses $(hostname -I 2>/dev/null)"
command -v rsync >/dev/null && echo "@rsync yes"
[ -e /dev/kfd ] && echo "@amd yes"
cat /proc/driver/nvidia/gpus/*/information /sys/class/kfd/kfd/topology/nodes/*/properties 2>/dev/null |
  sed -n 's/^Model:/@model /p; s/^gfx_target_version/@model /p'
"""
LIST_GPUS = f"""
PATH=$PATH:/usr/lib/wsl/lib
nvidia-smi --query-gpu={gpus.QUERY} --format=csv,noheader,nounits 2>/dev/null | sed 's/^/@gpu /'
"""
_AFTER_LOGIN = 'echo "@visible ${CUDA_VISIBLE_DEVICES-all}"' + LIST_GPUS


@dataclass(frozen=True)
class MachineInfo:
    """A machine's system, addresses, tools and GPUs, as probed at its latest connection."""

    folder: str  # in which Anabranch keeps everything
    system: str  # `uname -sm`
    client: str  # the address from which the machine sees the SSH connection come
    addresses: list[str]  # its own, beginning with that of the connection
    installed: set[str]
    has_rsync: bool  # and a login that prints nothing, as rsync needs
    gpus: list[str]  # of NVIDIA that are assigned to the user, as CUDA_VISIBLE_DEVICES names them
    busy_gpus: dict[str, str]  # those of them that somebody is using, each with its load
    are_gpus_named: bool  # by the user's or the login's CUDA_VISIBLE_DEVICES
    gpu_kinds: list[list[str]]  # A build of torch should run on one free GPU of each.
    driver: str
    backend: Backend | None  # by which torch would use its GPUs
    gpu_models: list[str]  # Machines that share a home folder may need different builds of torch.
    gpu_uuids: set[str]  # of the free GPUs
    login_file: str  # with the variables of a login, or "" if there is none
    conda_prefix: str  # of the environment that the user has named

    @property
    def has_gpu(self) -> bool:
        return self.backend is not None

    @property
    def free_gpus(self) -> list[str]:
        return [gpu for gpu in self.gpus if gpu not in self.busy_gpus]


def script(folder: str, *, logs_in: bool = False, conda_environment: str = "") -> str:
    """Return a shell script that creates Anabranch's `folder`, and prints each result as a line `@NAME VALUE`."""
    capture = login.capture(conda_environment) if logs_in else ""
    return _BEFORE_LOGIN.replace("FOLDER", login.expanded(folder)) + capture + _AFTER_LOGIN


def read(output: str, chosen_gpus: str | None = None, *, needs_room: bool = True) -> MachineInfo:
    """Parse the output of `script`. Raises `MachineFailed` for a full disk, if the caller `needs_room`.

    `chosen_gpus` is the user's CUDA_VISIBLE_DEVICES for all machines. Those GPUs are used even if they are busy.
    """
    pairs = re.findall(r"^@(\w+) (.*)$", output, re.MULTILINE)
    values = dict(pairs)
    if needs_room and values["free"].isdecimal():
        free_bytes = 1024 * int(values["free"])
        if free_bytes < MIN_FREE_BYTES:
            raise no_room(values["folder"], free_bytes, MIN_FREE_BYTES)
    rows = (gpus.Gpu.parse(value) for key, value in pairs if key == "gpu")
    installed_gpus = [gpu for gpu in rows if gpu is not None]
    if chosen_gpus is None:
        assigned = gpus.assigned(installed_gpus, values["visible"])
        busy = gpus.busy(installed_gpus, assigned)
    else:
        assigned = gpus.assigned(installed_gpus, chosen_gpus)
        busy = {}
    free = [name for name in assigned if name not in busy]
    backend: Backend | None = None
    if assigned:
        backend = "CUDA"
    elif "amd" in values and not installed_gpus:  # Beside NVIDIA's GPUs, it is usually the processor's graphics.
        backend = "ROCm"
    elif values["system"] == "Darwin arm64":
        backend = "MPS"
    connection = values["connection"].split() or ["", "", ""]
    return MachineInfo(
        folder=values["folder"],
        system=values["system"],
        client=connection[0],
        addresses=[*filter(None, connection[2:3]), *values["addresses"].split()[:MAX_ADDRESSES]],
        installed={value for key, value in pairs if key == "installed"},
        has_rsync="rsync" in values and output.startswith("\n@folder"),
        gpus=assigned,
        busy_gpus=busy,
        are_gpus_named=(values["visible"] if chosen_gpus is None else chosen_gpus) != "all",
        gpu_kinds=gpus.kinds(installed_gpus, free),
        driver=installed_gpus[0].driver if installed_gpus else "",
        backend=backend,
        gpu_models=sorted({value.strip() for key, value in pairs if key == "model"}),
        gpu_uuids={gpu.uuid for gpu in installed_gpus if gpu.uuid and any(map(gpu.has_name, free))},
        login_file=values.get("login", ""),
        conda_prefix=values.get("conda", ""),
    )


def no_room(folder: str, free: float, needed: float) -> MachineFailed:
    """Return the error for a disk that is too small. The sizes are in bytes."""
    return MachineFailed(
        f"it has no room: {folder} has {size_text(free)} free, and needs {size_text(needed)}. Free some space, or "
        "choose another disk with --remote-dir"
    )
