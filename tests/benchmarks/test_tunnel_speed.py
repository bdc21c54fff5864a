"""The tunnel benchmark runs."""

import pytest

from benchmarks.speed import tunnel_speed


@pytest.mark.release
@pytest.mark.processes
def test_both_routes_are_measured(capfd):
    tunnel_speed.main(["--mib", "1"])
    assert "Mbit/s | direct TLS |" in capfd.readouterr().out
