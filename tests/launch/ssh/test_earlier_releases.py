"""A user upgrades Anabranch while a detached launch of an earlier release is still training."""

import json

import pytest

from tests.support.network.machines import ROOT
from tests.support.releases import extract_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("commit", "launch_format"), [("183aa5a", 1), ("c7d57375", 2), ("5c1c81e", 2), ("cfc9c146", 3)]
)
def test_a_detached_launch_is_attached_and_finished_by_this_release(laptop, tmp_path, commit, launch_format):
    laptop.variables["PYTHONPATH"] = str(extract_release(commit, tmp_path / commit))
    laptop.launch("gpu1,gpu2", "--host-on", "gpu1", "--detach").ends()
    stored = json.loads((laptop.project / ".anabranch/1/launch.json").read_text())
    assert stored["format"] == launch_format

    laptop.variables["PYTHONPATH"] = str(ROOT)
    attached = laptop.anabranch("attach")
    attached.says("anabranch: step ")
    laptop.joined("gpu1", "gpu2")
    laptop.pace.touch()
    attached.ends()
    laptop.result()
    laptop.no_process_is_left()
