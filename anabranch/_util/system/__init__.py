"""What differs between Linux, macOS and Windows: processes, signals, locks and memory.

The code of a worker gets these only from here. The host and `launch --on` need POSIX, and may use it directly.
Only `memory` and `processes` need psutil, so the start-up hook and a bare machine can use the other modules.
The package tests `sys.platform` itself, so that mypy can check each system.
"""

import sys

IS_WINDOWS: bool = sys.platform == "win32"
IS_MACOS: bool = sys.platform == "darwin"
IS_LINUX: bool = sys.platform == "linux"
