"""A callback that makes a PyTorch Lightning `Trainer` a worker."""

from anabranch.frontends.lightning.callback import AnabranchCallback

__all__ = ["AnabranchCallback"]
