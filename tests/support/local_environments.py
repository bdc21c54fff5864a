"""Descriptions of a laptop's Python environment, for tests of `launch --on`."""

from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment


def environment(path=(), has_torch=True, **more):
    """Each of `more` is a version, or a version with the package's `direct_url.json`."""
    found = {"torch": "2.13.0+cpu", "nvidia_cublas": "1", "Py_YAML": "6.0"} if has_torch else {}
    packages = {name: (one, {}) if isinstance(one, str) else one for name, one in (found | more).items()}
    markers = {"sys_platform": "darwin"}
    return PythonEnvironment(
        python="/e/bin/python", version=(3, 14), prefix="/e", path=path, packages=packages, markers=markers
    )
