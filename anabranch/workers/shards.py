"""The public import path of the datasets in `data/datasets.py`."""

from anabranch.workers.data.datasets import MapStyle, Shards, TokenBatch, TokenWindows, text_folder, token_file

__all__ = ["MapStyle", "Shards", "TokenBatch", "TokenWindows", "text_folder", "token_file"]
