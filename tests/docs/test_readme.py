"""The README's lines, typed in an empty home by a user whose own environment has torch but no Anabranch.

The launch over SSH needs other machines, so `tests/launch/ssh/test_over_ssh.py` types that line.
"""

import re
import shutil
import subprocess
import sys
import sysconfig
from contextlib import ExitStack
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.docs.terminals import ROOT, Terminals
from tests.support.documents import lines_of

pytestmark = [pytest.mark.release, pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(1500)]

#: A user lacks these, so the commands must bring them.
NOT_THE_USERS = re.compile(r"anabranch|^(blake3|hiredis|pathspec|redis|uv)\b", re.IGNORECASE)
SCRIPT = """\
import torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for batch in torch.utils.data.DataLoader(torch.randn(8000, 4), batch_size=8):
    optimizer.zero_grad()
    (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
with open("slope.txt", "w") as file:
    file.write(str(model.weight.mean().item()))
"""


def activate_users_environment(terminals, folder):
    """Return its folder of packages. They are links to the tests' own, which saves 3 GB of downloads."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    [packages] = folder.glob("lib/*/site-packages")
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if not NOT_THE_USERS.search(entry.name):
            (packages / entry.name).symlink_to(entry)
    (folder / "bin/uv").symlink_to(find_uv_bin())
    pythons = Path(sys._base_executable).resolve().parent  # uv would download one that is new enough.
    terminals.setup = f"PATH=$HOME/.local/bin:{pythons}:/usr/bin:/bin; . {folder}/bin/activate"
    return packages


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_every_line_works_after_the_advised_installation(tmp_path, source):
    _over_ssh, from_clone, from_git, *others = lines_of(ROOT / "README.md")
    project = tmp_path / "home/project"
    project.mkdir(parents=True)
    (project / "train.py").write_text(SCRIPT)
    subprocess.run(["git", "clone", "--quiet", ROOT, clone := tmp_path / "clone"], check=True)
    with ExitStack() as stack:
        terminals = Terminals(project, stack)
        packages = activate_users_environment(terminals, tmp_path / "environment")
        before = sorted(packages.iterdir())
        if source == "wheel":  # uv builds one from the clone.
            terminals.run(f"sh -c 'cd {clone} && {from_clone}'")
        else:
            terminals.run(from_git.replace("URL", clone.as_uri()))
        shutil.rmtree(clone)

        said = {line: terminals.run(line) for line in others}
        assert float((project / "slope.txt").read_text()) == pytest.approx(1, abs=0.05)
        assert "anabranch launch" in said["anabranch demo"].splitlines()[-1]
        [sample] = re.findall(r"anabranch sample .*", said["anabranch demo"])
        terminals.run(sample)
        if source == "wheel":  # The quick start goes on with a Trainer.
            shutil.copytree(ROOT / "examples", project / "examples")
            [locally] = [line for line in lines_of(ROOT / "docs/guides/quick-start.md") if "--on local" in line]
            assert "the script has written runs/sorter/" in terminals.run(locally)
        assert sorted(packages.iterdir()) == before
