"""Stands in for a trainer: `signalled.py FOLDER [STATUS]`. It needs its loader process and its output to the end.

It writes `ready.RANK` with its pids, and after a signal `got.RANK` with all signals that came while it sent its work.
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from anabranch.hook.options import note_start

SENDING_S = 1.0  # during which a duplicate would arrive


def write(path, value):
    path.with_name(f".{path.name}").write_text(json.dumps(value))
    path.with_name(f".{path.name}").rename(path)


def main(folder, status=None):
    rank, got = os.environ.get("RANK", "0"), []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, _: got.append(number))
    note_start()
    loader = subprocess.Popen(["sleep", "600"])
    typed = input() if os.isatty(0) and os.environ.get("ASK") else ""
    write(Path(folder, f"ready.{rank}"), [os.getpid(), loader.pid])
    while not got and not Path(folder, "finish").exists():
        time.sleep(0.01)
    time.sleep(SENDING_S * (bool(got) and rank == "0"))
    os.write(1, b"work sent\n")
    write(Path(folder, f"got.{rank}"), {"signals": got, "loader": loader.poll() is None, "typed": typed})
    if status is not None or not got:
        loader.kill()
        os._exit(int(status or 0))
    signal.signal(got[0], signal.SIG_DFL)
    signal.raise_signal(got[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
