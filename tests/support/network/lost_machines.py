"""Loses one of the machines of a launch over SSH."""

from contextlib import suppress

import psutil

#: The link through which the laptop reaches each machine, as seen from its nearer end.
WAYS = {"gpu1": ("laptop", "gpu1"), "gpu2": ("jump", "gpu2")}


def lose(machines, name):
    """Its connections are closed first, so that the launcher need not wait for their silence."""
    own = {process.pid for process in machines.net.processes(name)}
    for process in machines.leftovers():
        if process.pid in own:
            with suppress(psutil.Error):
                process.kill()
    machines.net.set_link(*WAYS[name], "down")


def await_copy(laptop, launch):
    copy = laptop.project / ".anabranch/1/host/copy"
    launch.until(copy.exists, "the laptop has a checkpoint")
