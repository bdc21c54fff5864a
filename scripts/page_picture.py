"""Takes the README's picture of a launch on three unequal machines: `python -m scripts.page_picture`.

It prints the launch's output and its `anabranch status`, which the README quotes. It needs Chromium and root, since
the machines are the tests' SSH servers.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.browser import launched, opened
from tests.support.network.machines import ROOT, SERVERS, Machines, address, network
from tests.support.wait import wait_until

SIZE = (1280, 925)
LIMIT_S = 600
ANABRANCH = (sys.executable, "-m", "anabranch")


def launch() -> None:
    with network() as net:
        machines = Machines(net)
        for name in SERVERS:
            machines.set_gpus(name, 0)
        home = machines.home("laptop")
        with (home / ".ssh/config").open("a") as config:
            config.write(f"Host old-pc\n  HostName {address('jump', 'laptop')}\n")
        project = home / "classifier"
        project.mkdir()
        shutil.copy(ROOT / "tests/support/training/pictured_loop.py", project / "train.py")
        there = {"cwd": project, "env": os.environ | {"HOME": str(home), "PYTHONPATH": str(ROOT)}}
        words = ["launch", "--on", "gpu1,gpu2,old-pc", "--python", machines.python, "--", "python", "train.py"]
        launcher = subprocess.Popen([*machines.laptop, *ANABRANCH, *words], **there)
        subprocess.run([*machines.laptop, sys.executable, __file__, "photograph"], check=True, **there)
        subprocess.run([*machines.laptop, *ANABRANCH, "status"], check=True, **there)
        launcher.wait(LIMIT_S)


async def photograph() -> None:
    """This runs on the launching machine, since only that reaches the page."""
    await wait_until(Path("runs").exists, "the script's curves arrive", LIMIT_S)
    port = await asyncio.to_thread(Path(".anabranch/1/page-port").read_text)
    async with launched() as browser, opened(browser, f"http://127.0.0.1:{port}/", SIZE) as shown:
        await wait_until(lambda: shown.ask("document.querySelector('#progress').value > 0.6"), "it is far", LIMIT_S)
        await shown.until("#script-curves", "validation/accuracy")
        await shown.page.screenshot(path=ROOT / "docs/page.png")


if __name__ == "__main__":
    if sys.argv[1:] == ["photograph"]:
        asyncio.run(photograph())
    else:
        launch()
