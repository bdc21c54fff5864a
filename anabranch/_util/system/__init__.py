"""What differs between Linux, macOS and Windows: processes, signals, locks, clocks and memory.

The code of a worker gets these only from here. The host and `launch --on` need POSIX, and may use it directly.
This package needs only the standard library. It tests `sys.platform` itself, so that mypy can check each system.
"""

import sys

IS_WINDOWS: bool = sys.platform == "win32"
IS_MACOS: bool = sys.platform == "darwin"
IS_LINUX: bool = sys.platform == "linux"
