"""`python -m tests.identity.asking SCRIPT ARGUMENT...` writes what a launched script would ask its host."""

import os
import runpy
import sys
from pathlib import Path

import pytorch_lightning.trainer.trainer
import transformers.trainer

from anabranch.engines import selection
from anabranch.frontends.attach import attach
from anabranch.hook.startup.sitecustomize import FilesSeen
from anabranch.identity.disclosure.outlines import Sealer


def ask(url, name, choice, *, again):
    Path("outline.json").write_text(Sealer(choice.outline).outline.model_dump_json())
    os._exit(0)


if __name__ == "__main__":
    attach(transformers.trainer)
    attach(pytorch_lightning.trainer.trainer)
    selection._ask = ask
    sys.argv.pop(0)
    FilesSeen().watch()
    sys.path.insert(0, os.getcwd())
    runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")
