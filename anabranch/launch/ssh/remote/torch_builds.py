"""The builds of torch that a machine tries, named as by uv's `--torch-backend`. No real GPU has tested the order."""

from __future__ import annotations

DEFAULT = "default"  # the build on the main index, which on Linux has CUDA

# uv's "auto" goes by the driver alone, but CUDA 13 has no kernels for an old GPU with a new driver.
_FOR_CUDA = ("auto", DEFAULT, "cu126", "cu128", "cu118")
# "auto" finds an AMD GPU only with ROCm's tools, which torch itself does not need.
_FOR_ROCM = ("auto", "rocm7.2", "rocm7.1", "rocm6.4", "rocm6.3", "rocm6.2.4", "rocm6.1", DEFAULT)


def build_of(version: str, platform: str) -> str:
    """Name the build of an installed torch, or return "" if it says nothing about Linux."""
    local = version.partition("+")[2]
    if version and not local and platform == "linux":
        return DEFAULT
    return local


def candidates(own: str, backend: str | None) -> list[str]:
    """List the builds for a machine's GPU. The user's `own` comes first, since the script is known to run with it."""
    if backend == "CUDA":
        suits = own == DEFAULT or own.startswith("cu")
        builds = list(_FOR_CUDA)
    elif backend == "ROCm":
        suits = own.startswith("rocm")
        builds = list(_FOR_ROCM)
    else:
        return [DEFAULT]
    if suits:
        builds.insert(0, own)
    return list(dict.fromkeys(builds))


def uv_options(build: str) -> list[str]:
    if build == DEFAULT:
        return []
    return ["--torch-backend", build]
