"""Recognizes the classes of optional libraries by type. A script may have its own class of the same name."""

from __future__ import annotations

import sys

_PACKAGES = {
    "lightning": ("pytorch_lightning", "lightning.pytorch"),
    "fabric": ("lightning_fabric", "lightning.fabric"),
}


def library_types(*paths: str) -> tuple[type, ...]:
    """Return the classes at these paths, as far as the script has imported their modules.

    A path is the defining module and the class, as in `accelerate.data_loader.BatchSamplerShard`. Lightning and its
    Fabric are each installed under two names, for which a path begins with `lightning` or `fabric`.
    """
    found = []
    for path in paths:
        package, *modules, name = path.split(".")
        for root in _PACKAGES.get(package, (package,)):
            found.append(getattr(sys.modules.get(".".join([root, *modules])), name, None))
    return tuple(kind for kind in found if isinstance(kind, type))


def is_a(value: object, *paths: str) -> bool:
    return isinstance(value, library_types(*paths))
