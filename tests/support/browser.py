"""A real browser for tests: what is shown in it, and what its console says."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from playwright.async_api import Browser, ConsoleMessage, Page, async_playwright

from tests.support.tools import chromium_path, require
from tests.support.wait import PATIENCE_S, wait_until

FLAGS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--disable-quic",
]
EVIL = '<img src=x onerror="window.hacked=1"><script>window.hacked=2</script>'
DESK, PHONE = (1280, 900), (390, 844)


def _starter(folder: Path, prefix: Sequence[str]) -> Path:
    command = shlex.join([*prefix, str(require(chromium_path(), "chromium"))])
    starter = folder / "chromium"
    starter.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    starter.chmod(0o700)
    return starter


@asynccontextmanager
async def launched(prefix: Sequence[str] = ()) -> AsyncIterator[Browser]:
    """`prefix` is a command that starts the browser, such as one that enters a network namespace."""
    with TemporaryDirectory() as folder:
        starter = _starter(Path(folder), prefix)
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=starter, args=FLAGS)
            try:
                yield browser
            finally:
                await browser.close()


@dataclass
class Shown:
    """The page as a reader sees it, and what its console said."""

    page: Page
    complaints: list[str] = field(default_factory=list)

    async def read(self, selector: str) -> str:
        """The text of the first match."""
        return await self.page.locator(selector).first.inner_text()

    async def rows(self, selector: str) -> list[str]:
        script = "all => all.map(one => one.innerText ?? one.textContent)"  # SVG has no innerText
        return [" ".join(line.split()) for line in await self.page.locator(selector).evaluate_all(script)]

    async def until(self, selector: str, words: str, timeout_s: float = PATIENCE_S) -> None:
        """Wait until one of the matches contains `words`."""

        async def there() -> bool:
            return any(words in line for line in await self.rows(selector))

        await wait_until(there, f"{selector} says {words!r}", timeout_s)

    async def ask(self, script: str) -> Any:
        return await self.page.evaluate(script)

    async def confirm(self, action: str) -> None:
        """Press a control's button twice, or once if it asks already: at once, since it does not ask for long."""
        button = f"document.querySelector('[data-action={action}]')"
        await self.ask(f"{{ const button = {button}; if (!button.dataset.sure) button.click(); button.click(); }}")


@asynccontextmanager
async def opened(browser: Browser, address: str, size: tuple[int, int] = DESK) -> AsyncIterator[Shown]:
    context = await browser.new_context(viewport={"width": size[0], "height": size[1]})
    shown = Shown(await context.new_page())

    def complain(message: ConsoleMessage) -> None:
        if message.type in {"error", "warning"}:
            shown.complaints.append(message.text)

    shown.page.on("console", complain)
    shown.page.on("pageerror", lambda error: shown.complaints.append(str(error)))
    await shown.page.goto(address)
    try:
        yield shown
    finally:
        await context.close()
