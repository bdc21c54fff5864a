"""`python -m tests.frontends.comparison.launched MODULE ARGUMENT...` runs a script as `anabranch launch` does.

A fork has imported the trainers already, so this attaches to them in place of the `sitecustomize`.
"""

import runpy
import sys

import pytorch_lightning.trainer.trainer
import torch
import transformers.trainer

from anabranch.frontends.attach import attach

if __name__ == "__main__":
    attach(transformers.trainer)
    attach(pytorch_lightning.trainer.trainer)
    sys.argv.pop(0)
    if sys.argv[0].endswith((".loop_script", ".generated_script")):
        attach(torch.optim)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
