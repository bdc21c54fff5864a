"""Encrypts the predictions that workers exchange, under a key that needs the examples themselves."""

from __future__ import annotations

import io
import pickle
import secrets
import zlib
from typing import Any

import torch
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from torch.utils._pytree import tree_leaves, tree_map_only

from anabranch.identity.disclosure.keys import script_key

_NONCE = 12  # bytes
_UNREADABLE = (InvalidTag, pickle.PickleError, zlib.error, AttributeError, RuntimeError, TypeError, ValueError)


class Cipher:
    """Encrypts a model's predictions for the workers that can derive the same secret.

    Attributes:
        name: Workers have the same name exactly if they can read each other's messages.
    """

    def __init__(self, secret: object) -> None:
        key = script_key()
        self.name = key.digest(("name", secret))
        self._cipher = AESGCM(bytes.fromhex(key.digest(("key", secret), 64)))

    def encrypt(self, label: str, value: Any, *, compresses: bool = True) -> bytes:
        """Compression pays for padded labels, but takes 50 ms for each megabyte of floats."""
        nonce = secrets.token_bytes(_NONCE)
        return nonce + self._cipher.encrypt(nonce, _packed(value, level=int(compresses)), label.encode())

    def decrypt(self, label: str, data: bytes) -> Any:
        """Return None unless this is a message with this label, and has only tensors and plain values."""
        try:
            return _unpacked(self._cipher.decrypt(data[:_NONCE], data[_NONCE:], label.encode()))
        except _UNREADABLE:
            return None


def on_device(value: Any, device: torch.device | str) -> Any:
    """Copy the tensors within a value. A copy of a view has only the view's elements."""
    return tree_map_only(torch.Tensor, lambda tensor: tensor.detach().to(device, copy=True), value)


def tensor_bytes(value: Any) -> int:
    return sum(leaf.numel() * leaf.element_size() for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor))


def can_be_sent(value: Any) -> bool:
    try:
        _unpacked(_packed(on_device(value, "cpu")))
    except _UNREADABLE:
        return False
    return True


def _packed(value: Any, level: int = 1) -> bytes:
    file = io.BytesIO()
    torch.save(value, file)
    return zlib.compress(file.getbuffer(), level)


def _unpacked(data: bytes) -> Any:
    return torch.load(io.BytesIO(zlib.decompress(data)), map_location="cpu", weights_only=True)
