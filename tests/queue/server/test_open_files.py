"""The proxies of `up` use the hard limit of open files, and report when they reach it."""

import resource
import sys

import pytest

from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.host.services.encryption import Front
from anabranch.host.services.publishing import Gateway
from anabranch.queue.server.embedded import watchdog_command
from tests.support.wait import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")


@pytest.mark.processes
@pytest.mark.parametrize("gateway", [False, True])
async def test_the_soft_limit_is_raised_and_a_shortage_is_named(tmp_path, monkeypatch, gateway):
    limited = ["sh", "-c", 'ulimit -Sn 100 && ulimit -Hn 200 && exec "$@"', "sh"]
    monkeypatch.setattr(
        "anabranch.host.services.encryption.watchdog_command", lambda argv: limited + watchdog_command(argv)
    )
    (tmp_path / "token").write_text("token")
    front = Gateway(tmp_path, (LOOPBACK, 0), 0, []) if gateway else Front(tmp_path, LOOPBACK, [(None, 0)])
    told = []
    front.on_error = told.append
    async with front.running():
        assert resource.prlimit(front.pid, resource.RLIMIT_NOFILE) == (200, 200)
        resource.prlimit(front.pid, resource.RLIMIT_NOFILE, (16, 200))
        await wait_until(lambda: told, "it reports the shortage")
        assert told[0].startswith(f"{front.title} has reached its limit of 16 open files")
        resource.prlimit(front.pid, resource.RLIMIT_NOFILE, (200, 200))
        await wait_until(lambda: told[-1] is None, "it reports the recovery")
