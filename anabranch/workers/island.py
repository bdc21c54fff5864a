"""The public import path of `distributed/island.py`."""

from anabranch.workers.distributed.island import Island, share_of

__all__ = ["Island", "share_of"]
