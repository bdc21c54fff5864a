"""Takes the README's screenshot of a launched script: `python -m scripts.page_picture [FOLDER]`. Needs Chromium.

With a folder, it also saves the finished job and the list of jobs there.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path

from tests.support.browser import launched, opened
from tests.support.up import up
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[1]
SIZE, LIMIT_S = (1280, 1010), 900
PROGRESS = "async () => (await fetch('api/status').then((answer) => answer.json())).progress > 0.6"
DUTIES = {"gpu-a": "1", "gpu-b": "0.6"}


def launch(stack: ExitStack, url: str, folder: str, *options: str) -> list[subprocess.Popen[bytes]]:
    workers = []
    for name, duty in DUTIES.items():
        script = [sys.executable, str(ROOT / "examples/train.py"), "--output", f"{folder}/{name}", *options]
        command = [sys.executable, "-m", "anabranch", "launch", url, "--name", name, "--duty", duty, *script]
        workers.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)))
        stack.callback(workers[-1].terminate)
    return workers


async def draw(more: Path | None) -> None:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stack.enter_context(chdir(folder))  # The page then shows a short path.
        run = stack.enter_context(up(Path("runs/sorter"), "--stay"))
        workers = launch(stack, run.url, folder)
        async with launched() as browser, opened(browser, run.page, SIZE) as shown:
            await wait_until(lambda: shown.ask(PROGRESS), "there is something to see", LIMIT_S)
            await shown.page.screenshot(path=ROOT / "docs/page.png")
            if more is None:
                return
            for name, options in (("finished", ("--learning-rate", "3e-4", "--epochs", "1")), ("jobs", ())):
                await asyncio.gather(*(asyncio.to_thread(worker.wait, LIMIT_S) for worker in workers))
                await shown.page.goto(f"{run.page}#{name}" if name == "jobs" else run.page)
                await shown.until("body", "finished")
                await shown.page.wait_for_timeout(2000)  # for the charts
                await shown.page.screenshot(path=more / f"{name}.png")
                workers = launch(stack, run.url, folder, *options) if options else []


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"  # The workers share this machine.
    asyncio.run(draw(Path(sys.argv[1]).absolute() if sys.argv[1:] else None))
