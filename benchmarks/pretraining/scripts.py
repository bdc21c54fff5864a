"""The three scripts' data, commands and results. All learn the source of Python's standard library."""

from __future__ import annotations

import json
import pickle
import subprocess
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch

STEPS = 160
ACCUMULATION = 6
BYTES = 256  # the vocabulary of two scripts
DOCUMENT_CHARACTERS = 2000
HELD_OUT_EVERY = 10  # documents


class PublicScript(NamedTuple):
    """`prepare` writes the data. It gets the clone, the user's home, and the words that start Python in the clone."""

    command: str
    prepare: Callable[[Path, Path, Sequence[str]], None]
    held_out_loss: Callable[[Path, Path], float]  # from the checkpoint in the clone or the home


def _documents() -> tuple[list[str], list[str]]:
    """Return those for the training, and the held-out ones."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = "".join(file.read_text(encoding="utf-8") for file in files)
    documents = [text[start : start + DOCUMENT_CHARACTERS] for start in range(0, len(text), DOCUMENT_CHARACTERS)]
    return [one for number, one in enumerate(documents) if number % HELD_OUT_EVERY], documents[::HELD_OUT_EVERY]


def _write_tokens(folder: Path, training: str, held_out: str) -> None:
    folder.mkdir(parents=True)
    for name, documents in zip((training, held_out), _documents(), strict=True):
        np.frombuffer("".join(documents).encode(), np.uint8).astype(np.uint16).tofile(folder / name)


def _prepare_nanogpt(clone: Path, home: Path, python: Sequence[str]) -> None:
    _write_tokens(clone / "data/code", "train.bin", "val.bin")
    (clone / "data/code/meta.pkl").write_bytes(pickle.dumps({"vocab_size": BYTES}))


def _prepare_llama2(clone: Path, home: Path, python: Sequence[str]) -> None:
    _write_tokens(clone / f"data/tok{BYTES}", "data01.bin", "data00.bin")


def _prepare_nanochat(clone: Path, home: Path, python: Sequence[str]) -> None:
    folder = home / ".cache/nanochat/base_data_climbmix"
    folder.mkdir(parents=True)
    for number, documents in enumerate(_documents()):
        pq.write_table(pa.table({"text": documents}), folder / f"shard_{number:05}.parquet", row_group_size=64)
    subprocess.run([*python, "-m", "scripts.tok_train", "--vocab-size=512"], check=True, capture_output=True)


def _loss_in_checkpoint(clone: Path, home: Path) -> float:
    checkpoint = torch.load(clone / "out/ckpt.pt")
    if checkpoint["iter_num"] != STEPS:
        raise RuntimeError(f"the checkpoint is that of step {checkpoint['iter_num']}")
    return float(checkpoint["best_val_loss"])


def _bits_per_byte(clone: Path, home: Path) -> float:
    folder = home / ".cache/nanochat/base_checkpoints/d2"
    torch.load(folder / f"model_{STEPS:06}.pt")
    return json.loads((folder / f"meta_{STEPS:06}.json").read_text())["val_bpb"]


_SHARED = (
    f"--device=cpu --compile=False --dtype=float32 --max_iters={STEPS} --eval_interval=40 --eval_iters=50 "
    f"--always_save_checkpoint=True --gradient_accumulation_steps={ACCUMULATION} --batch_size=8 --learning_rate=3e-3 "
    "--warmup_iters=10 --log_interval=10"
)

SCRIPTS = {
    "nanoGPT": PublicScript(
        f"train.py {_SHARED} --dataset=code --block_size=64 --n_layer=2 --n_head=2 --n_embd=64 "
        f"--lr_decay_iters={STEPS}",
        _prepare_nanogpt,
        _loss_in_checkpoint,
    ),
    "llama2.c": PublicScript(
        f"train.py {_SHARED} --vocab_source=custom --vocab_size={BYTES} --max_seq_len=64 --n_layers=2 --n_heads=2 "
        "--n_kv_heads=2 --dim=64",
        _prepare_llama2,
        _loss_in_checkpoint,
    ),
    "nanochat": PublicScript(
        "-m scripts.base_train --depth=2 --aspect-ratio=32 --head-dim=32 --window-pattern=L --max-seq-len=64 "
        f"--device-batch-size=8 --total-batch-size={8 * 64 * ACCUMULATION} --num-iterations={STEPS} --eval-every=40 "
        "--eval-tokens=16384 --core-metric-every=-1 --sample-every=-1 --save-every=80",
        _prepare_nanochat,
        _bits_per_byte,
    ),
}
