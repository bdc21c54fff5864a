"""Trains the model of `token_loop.py` for one epoch, with the Hugging Face Trainer."""

import os

import transformers

from tests.support.training.token_loop import CONTEXT, FOLDER, STEPS, LanguageModel, windows

if __name__ == "__main__":
    rows = [{"input_ids": row} for row in windows()[::CONTEXT]]
    folder = str(FOLDER / os.environ["MACHINE"])
    arguments = transformers.TrainingArguments(folder, max_steps=STEPS, use_cpu=True, save_strategy="no")
    transformers.Trainer(LanguageModel(), arguments, train_dataset=rows).train()
