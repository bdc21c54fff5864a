"""The `train.py` of `laptop.py`: the job of `script.py`, with one command for all machines and a saved model."""

from __future__ import annotations

import socket

from benchmarks.clock import script


def main() -> None:
    options = script.arguments()
    own = options.files / socket.gethostname().removeprefix("m")
    trainer = script.build(options, own)
    script.timed(trainer, own, dict)
    trainer.save_model("model")


if __name__ == "__main__":
    main()
