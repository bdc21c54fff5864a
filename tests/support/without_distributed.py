"""Runs the command line with a torch that was built without `distributed`, as some for Windows and Jetson are."""

import sys

import torch._dynamo  # Torch itself has to see the real build.

from anabranch import cli

if __name__ == "__main__":
    torch.distributed.is_available = lambda: False
    sys.modules["torch.distributed.distributed_c10d"] = None
    cli.main()
