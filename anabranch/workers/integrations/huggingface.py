"""A callback that makes a Hugging Face `Trainer` a worker."""

from anabranch.frontends.huggingface.callback import AnabranchCallback
from anabranch.workers.model.token_count import IGNORED, predictions

__all__ = ["IGNORED", "AnabranchCallback", "predictions"]
