"""Takes the README's screenshot of a demo run: `python -m scripts.page_picture`. Needs Chromium."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path

from tests.support.browser import launched, opened
from tests.support.network.ports import free_port
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[1]
MINUTES, AFTER_S = 1.5, 65
SIZE = (1280, 1010)
LASTED = "await fetch('api/history').then((a) => a.json()).then(({ run }) => run.time.at(-1) - run.time[0])"


async def draw(where: Path, minutes: float = MINUTES, after_s: float = AFTER_S) -> None:
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = ["demo", "--minutes", str(minutes), "--port", str(port), "--dir", f"{folder}/demo"]
        demo = await asyncio.create_subprocess_exec(sys.executable, "-m", "anabranch", *command, cwd=ROOT)
        try:
            await wait_until(lambda: _listens(port), "the page is there")
            async with launched() as browser, opened(browser, f"http://127.0.0.1:{port}/", SIZE) as shown:
                await shown.until("#phase", "training", 120)
                await wait_until(
                    lambda: shown.ask(f"async () => ({LASTED}) >= {after_s}"), "there is something to see", 300
                )
                await shown.page.screenshot(path=where)
        finally:
            demo.terminate()
            await demo.wait()


async def _listens(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


if __name__ == "__main__":
    asyncio.run(draw(ROOT / "docs" / "page.png"))
