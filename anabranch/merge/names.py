"""The names of codecs, merge rules and tensor kinds. `codecs` and `average` implement them."""

from __future__ import annotations

from typing import Literal

Codec = Literal["fp32", "bf16", "fp16", "int8", "int4"]
BaseCodec = Literal["bf16", "fp32"]  # the form in which workers hold the weights that differences advance
COARSE: frozenset[Codec] = frozenset({"int4"})
"""Codecs whose quantization error is large enough to need error feedback."""

Rule = Literal["lift", "orthogonal", "radial", "average"]

Kind = Literal["weights", "embedding", "statistic", "counter"]
"""Buffers change without a gradient and skip the outer step: statistics are averaged, counters take the maximum.
If a buffer is copied (`copied_buffers.py`), its kind only says whether it holds real or whole numbers."""
