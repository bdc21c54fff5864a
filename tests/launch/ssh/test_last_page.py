"""A browser follows a launch on two SSH machines to its last page, which agrees with the script and the report."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import signal
from contextlib import asynccontextmanager

import pytest

from tests.support.browser import launched, opened
from tests.support.network.machines import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.long, pytest.mark.timeout(400)]

LAPTOP_SCREEN = (1366, 657)
PAGE = re.compile(r"the status page is (\S+)")


@asynccontextmanager
async def followed(laptop, *arguments):
    """Yield the launch, its page and the browser, once both machines train."""
    shutil.copy(ROOT / "tests/support/training/logging_script.py", laptop.project / "train.py")
    launch = laptop.launch("gpu1,gpu2", "--host-on", "gpu1", arguments=arguments)
    await asyncio.to_thread(launch.says, "the status page is")
    prefix = ["ip", "netns", "exec", laptop.machines.net.namespace("laptop")]
    async with launched(prefix) as browser, opened(browser, PAGE.search(launch.said)[1], LAPTOP_SCREEN) as page:
        await page.until("#machines-note", "2 of 2 training", 240)
        yield launch, page, browser


async def last_page(launch, page, status, tone):
    """Wait for the end, and return the page's verdict."""
    await asyncio.to_thread(launch.ends, status)
    await page.until("#link", "the host has exited")
    assert await page.page.is_hidden("#banner")
    assert await page.page.get_attribute("#phase-line", "data-tone") == tone
    assert "anabranch export" not in await page.read(".page")
    assert [row.split()[0] for row in await page.rows("#machines li")] == ["gpu1", "gpu2"]
    return await page.read("#phase")


@asynccontextmanager
async def recommended_report(laptop, page, browser):
    """Paste the command that the last page recommends, and open its result."""
    words = shlex.split((await page.read("#hint")).partition("anabranch ")[2])
    await asyncio.to_thread(laptop.anabranch(*words).ends)
    async with opened(browser, (laptop.project / "report.html").as_uri(), LAPTOP_SCREEN) as report:
        await report.until(".ending .phase", await page.read("#phase"))
        assert (await report.rows(".ending ul:last-child li")) == await page.rows("#fetched li")
        yield report
        assert report.complaints == []


def printed_by_script(launch):
    """Return the last value of each figure."""
    lines = re.findall(r"^figures (.*)", launch.said, re.MULTILINE)
    return {name: value for line in lines for name, value in json.loads(line).items()}


async def test_a_trainer_ends_with_its_own_figures_and_its_files(laptop):
    async with followed(laptop, "trainer") as (launch, page, browser):
        laptop.pace.touch()
        assert await last_page(launch, page, 0, "good") == "the launch is finished"
        printed = printed_by_script(launch)
        shown = [*await page.rows("#job > div"), *await page.rows(".headline")]
        expected = {name: f"{printed[name]:.3f}" for name in ("eval_near_loss", "eval_far_loss")}
        expected["Training loss"] = f"{printed['loss']:.3f}"
        for name, value in expected.items():
            assert any(row.startswith(f"{name} {value}") for row in shown), (name, value, shown)
        assert (await page.rows("#fetched li"))[0].startswith("model.pt ")
        shares = [int(share) for share in re.findall(r"(\d+) % of the examples", await page.read("#machines"))]
        assert (len(shares), sum(shares)) == (2, pytest.approx(100, abs=1))
        async with recommended_report(laptop, page, browser) as report:
            rows = await report.rows("#figures tr")
            assert {"Progress step 120 of 120", *(f"{name} {value}" for name, value in expected.items())} <= set(rows)
            for place in (page, report):
                await place.until("#script-curves figure:has(figcaption:text-is('train/loss')) .values", "120")


@pytest.mark.release
async def test_a_loop_that_accumulates_ends_with_the_loss_of_a_whole_step(laptop):
    async with followed(laptop, "loop") as (launch, page, browser):
        laptop.pace.touch()
        assert await last_page(launch, page, 0, "good") == "the launch is finished"
        assert await page.read("#loss-name") == "Training loss"
        # The page has the mean of a few recent steps, and the script has evaluated its final weights.
        assert float(await page.read("#loss")) == pytest.approx(printed_by_script(launch)["loss"], rel=0.15)
        async with recommended_report(laptop, page, browser) as report:
            assert f"Training loss {await page.read('#loss')}" in await report.rows("#figures tr")


@pytest.mark.parametrize(
    ("kind", "says"),
    [
        ("trainer", "the script has failed after its training on gpu1 (exit status 1), gpu2 (exit status 1)"),
        pytest.param("loop", "the script has failed on gpu1 (exit status 1)", marks=pytest.mark.release),
    ],
    ids=["trainer", "loop"],
)
async def test_a_failed_script_gets_no_green_tick(laptop, kind, says):
    async with followed(laptop, kind, "fails") as (launch, page, browser):
        laptop.pace.touch()
        assert (await last_page(launch, page, 1, "bad")).startswith(says)
        async with recommended_report(laptop, page, browser) as report:
            assert "model.pt" not in await report.read(".ending")


@pytest.mark.release
@pytest.mark.parametrize("kind", ["trainer", "loop"])
async def test_an_interrupted_launch_does_not_blame_the_network(laptop, kind):
    async with followed(laptop, kind) as (launch, page, browser):
        launch.process.send_signal(signal.SIGINT)
        assert await last_page(launch, page, 130, "warn") == "the launch was interrupted"
        async with recommended_report(laptop, page, browser) as report:
            assert any(row.startswith("Time of training") for row in await report.rows("#figures tr"))
