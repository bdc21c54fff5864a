"""Freezes a commit's decision core, so that its journals replay after the live core has changed.

    python -m scripts.freeze_rules COMMIT

Name the last commit before `REVISION` rises. The archive's comment records it, and only the imports are rewritten.
"""

import argparse
import io
import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

from anabranch.orchestrator.replay import frozen
from anabranch.orchestrator.replay.rules import FROZEN_FOLDER, LIVE_PACKAGE, PREFIX

ROOT = Path(__file__).parents[1]
SOURCES = ["__init__.py", "core", "replay/__init__.py", "replay/journal.py"]


def git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def frozen_files(commit: str) -> tuple[str, dict[str, str]]:
    """Return the name of the frozen package, and the text of each file of its archive."""
    tree = git("archive", f"{commit}:{LIVE_PACKAGE.replace('.', '/')}", *SOURCES)
    with tarfile.open(fileobj=io.BytesIO(tree)) as files:
        sources = {file.name: files.extractfile(file).read().decode() for file in files if file.isfile()}
    [revision] = re.findall(r"^REVISION = (\d+)", sources["core/state.py"], re.MULTILINE)
    package = PREFIX + revision
    core = f"{frozen.__name__}.{package}.core"
    texts = {f"{package}/{name}": text.replace(f"{LIVE_PACKAGE}.core", core) for name, text in sources.items()}
    return package, texts


def freeze(commit: str) -> None:
    package, texts = frozen_files(commit)
    path = FROZEN_FOLDER / f"{package}.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.comment = git("rev-parse", commit).strip()
        for name, text in sorted(texts.items()):
            archive.writestr(zipfile.ZipInfo(name), text, zipfile.ZIP_DEFLATED, 9)  # A `ZipInfo` has a fixed date.


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    freeze(parser.parse_args().commit)
