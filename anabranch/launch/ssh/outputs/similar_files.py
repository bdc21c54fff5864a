"""Offers rsync the copy of the host's checkpoint as a basis for a script's model files.

Weights that have not changed since that checkpoint, such as the embeddings of unused tokens, then do not cross the
link again. rsync finds equal blocks at any offset and verifies each whole file, so the files' formats do not matter.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from anabranch.launch.ssh.host.host_copy import HostCopy
from anabranch.launch.ssh.launch_folder import LaunchFolder

#: A file with the model in float32 has about the checkpoint's size. Searching any other file would only cost time.
SIZE_TOLERANCE = 0.1


@contextmanager
def linked(launch_folder: LaunchFolder, sizes: Mapping[str, int]) -> Iterator[Path]:
    """Yield a folder that has the checkpoint's weights under the name of each file that may contain some of them."""
    weights = HostCopy(launch_folder.path / "host").newest_weights()
    with tempfile.TemporaryDirectory(prefix="similar-", dir=launch_folder.path) as name:
        folder = Path(name).absolute()
        if weights is not None:
            with suppress(OSError):  # Without hard links, the files cross the link in full.
                _link(weights, sizes, folder)
        yield folder


def _link(weights: Path, sizes: Mapping[str, int], folder: Path) -> None:
    weights_size = weights.stat().st_size
    for name, size in sizes.items():
        is_within = not os.path.isabs(name) and ".." not in name.split("/")  # The name comes from another machine.
        if is_within and abs(size - weights_size) <= SIZE_TOLERANCE * weights_size:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            os.link(weights, folder / name)
