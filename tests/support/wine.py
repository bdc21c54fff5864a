"""Windows' own Python, torch and trainers under Wine: `python -m tests.support.wine` installs them into `.venv`.

That Python has no Anabranch. The tests install a wheel as a user would, and its dependencies come from `WHEELS`.
The workarounds in this module are for faults of Wine 8, and none of them belongs in the product.
"""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path, PureWindowsPath

import psutil
from uv import find_uv_bin

ROOT = Path(__file__).parents[2]
PREFIX = ROOT / ".venv" / "wine"
DRIVE_C = PREFIX / "drive_c"
PYTHON = DRIVE_C / "Python"
WHEELS = DRIVE_C / "wheels"
WINE = "/usr/lib/wine/wine64"
SERVER = "/usr/lib/wine/wineserver"
LINKER = "x86_64-w64-mingw32-ld"
PACKAGES = ("torch", "transformers", "accelerate", "pytorch-lightning", "pip", "pytest")
_FOR_WINDOWS = ("--python-platform=x86_64-pc-windows-msvc", "--python-version=3.14", "--only-binary=:all:")
_STAMP = PREFIX / "installed"


def windows_path(path):
    """The name under which Windows' programs reach a file. The drive Z: has the whole file system."""
    if path.is_relative_to(DRIVE_C):
        return str(PureWindowsPath("C:/", path.relative_to(DRIVE_C)))
    return str(PureWindowsPath("Z:", path))


def variables(*first_on_path):
    folders = [*first_on_path, PYTHON, PYTHON / "Library" / "bin"]
    return {
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        "WINEPATH": ";".join(map(windows_path, folders)),
        # NumPy needs Microsoft's C runtime, which comes with this Python.
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=;ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b",
        "KMP_AFFINITY": "disabled",  # Wine lacks the call with which OpenMP places its threads.
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": windows_path(WHEELS),
        "UV_OFFLINE": "1",
        "UV_FIND_LINKS": windows_path(WHEELS),
    }


@contextmanager
def running():
    """Keep Wine's services running, so that none inherits a test's pipe. Afterwards, end all of its processes."""
    options = {"env": os.environ | variables(), "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run([SERVER, "--kill"], check=False, **options)
    _run(SERVER, "--persistent", **options)
    try:
        _run(WINE, "cmd", "/c", "exit", **options)
        yield
    finally:
        _run(SERVER, "--kill", **options)


def processes_in(folder):
    return [process for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == str(folder)]


def is_installed():
    return _STAMP.exists() and _STAMP.read_text() == _recipe()


def _recipe():
    return "".join(file.read_text() for file in (ROOT / "constraints.txt", Path(__file__)))


def _run(*command, **options):
    return subprocess.run(command, check=True, text=True, **options)


def install():
    shutil.rmtree(PREFIX, ignore_errors=True)
    _run(WINE, "winecfg", "-v", "win10", env=os.environ | variables())
    source = ("--override-channels", "--channel=conda-forge", "--platform=win-64", "python=3.14")
    _run("micromamba", "create", "--yes", "--quiet", "--prefix", PYTHON, *source)
    for name in ("lib", "bin"):  # These have Linux's layout, and Wine would take `lib` for `Lib`.
        shutil.rmtree(PYTHON / name, ignore_errors=True)
    _install_packages()
    _work_around_wine()
    _STAMP.write_text(_recipe())


def _install_packages():
    pinned = (*_FOR_WINDOWS, "--quiet", "--constraint", ROOT / "constraints.txt")
    _run(find_uv_bin(), "pip", "install", *pinned, "--target", PYTHON / "Lib" / "site-packages", *PACKAGES)
    # pip would evaluate the dependencies' markers for this system, so uv lists them.
    listed = PREFIX / "requirements.txt"
    _run(find_uv_bin(), "pip", "compile", *pinned, "--output-file", listed, ROOT / "pyproject.toml")
    for_windows = ("--no-deps", "--platform=win_amd64", "--python-version=3.14")
    _run(sys.executable, "-m", "pip", "download", "-qq", *for_windows, "--dest", WHEELS, "-r", listed)


def _work_around_wine():
    # Programs in Rust import this function, which Wine has only under an older name.
    exports = PREFIX / "exports.def"
    exports.write_text("LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    _run(LINKER, "--shared", "-e", "0", exports, "-o", DRIVE_C / "windows" / "system32" / "bcryptprimitives.dll")
    # Wine refuses these options of a socket, which redis-py sets if Python names them.
    hidden = "for _name in ('TCP_KEEPIDLE', 'TCP_KEEPINTVL', 'TCP_KEEPCNT'):\n    del globals()[_name]\n"
    _append("socket.py", f"{hidden}    __all__.remove(_name)\n")
    _append("shutil.py", "del _winapi.CopyFile2\n")  # Wine aborts in it, and `shutil` can do without.
    (PYTHON / "DLLs" / "_wmi.pyd").unlink()  # The same applies to this module and `platform`.


def _append(name, lines):
    module = PYTHON / "Lib" / name
    source = module.read_text()
    module.unlink()  # It is a hard link into micromamba's cache.
    module.write_text(f"{source}\n{lines}")


if __name__ == "__main__" and not is_installed():
    install()
