"""A worker tells the pre-training of a language model from a fine-tuning, and fresh tokens from repeated ones."""

import pytest
import torch
from torch import nn

from anabranch.engines.pretraining import PretrainingCheck
from anabranch.workers.model.untrained import is_untrained

VOCABULARY, WIDTH, CONTEXT, BATCH = 200, 32, 64, 8


def language_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))


def check_of(model, optimizer=torch.optim.AdamW):
    return PretrainingCheck(model, [optimizer(model.parameters())])


def windows(corpus):
    return corpus.unfold(0, CONTEXT, 1)[torch.randint(len(corpus) - CONTEXT, (BATCH,))]


@pytest.mark.parametrize(
    "initialize", [nn.init.normal_, nn.init.xavier_uniform_, nn.init.orthogonal_, nn.init.zeros_]
)
def test_any_usual_initialization_is_untrained(initialize):
    model = language_model()
    initialize(model[2].weight)
    assert is_untrained(model.bfloat16())


def test_a_model_of_which_any_part_is_trained_or_frozen_is_not():
    model = language_model()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    for _ in range(20):
        tokens = torch.randint(20, (64,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens), tokens + 1).backward()
        optimizer.step()
    assert not is_untrained(nn.Sequential(language_model(), model[2]))
    frozen = language_model()
    frozen[0].requires_grad_(False)
    assert not is_untrained(frozen)


@pytest.mark.parametrize(
    ("model", "optimizer", "batch"),
    [
        (language_model(), torch.optim.SGD, torch.arange(512).view(8, 64)),
        (nn.Linear(64, 64), torch.optim.AdamW, torch.arange(512).view(8, 64)),
        (language_model(), torch.optim.AdamW, torch.arange(16).view(8, 2)),
        (language_model(), torch.optim.AdamW, ["text", torch.rand(8, 64)]),
    ],
    ids=["SGD", "no embeddings", "users and items", "no tokens"],
)
def test_other_jobs_are_no_pretraining(model, optimizer, batch):
    check = check_of(model, optimizer)
    check.observe(batch, 2)
    assert check.finding == ""


@pytest.mark.parametrize("workers", [2, 8])
def test_random_windows_count_as_repeated_after_a_few_epochs(workers):
    check = check_of(language_model())
    corpus = torch.randint(VOCABULARY, (200_000,))
    batches_per_epoch = len(corpus) / (BATCH * CONTEXT * workers)
    batches = 0
    while check.finding != "repeated" and batches < 20 * batches_per_epoch:
        check.observe(((windows(corpus),), {}), workers)
        batches += 1
    assert 3 < batches / batches_per_epoch < 12


@pytest.mark.parametrize(("optimizer", "finding"), [(torch.optim.AdamW, "repeated"), (torch.optim.SGD, "")])
def test_a_known_repetition_is_final(optimizer, finding):
    check = check_of(language_model(), optimizer)
    check.note_repetition()
    check.observe(torch.arange(512).view(8, 64), 2)
    assert check.finding == finding


def test_padding_and_a_template_do_not_make_fresh_texts_count_as_repeated():
    check = check_of(language_model())
    template = torch.arange(48).expand(BATCH, -1)
    for _ in range(200):
        tokens = torch.cat([template, torch.randint(VOCABULARY, (BATCH, 40)), torch.zeros(BATCH, 100).long()], 1)
        check.observe({"attention_mask": (tokens > 0).long(), "input_ids": tokens}, 4)
    assert check.finding == "fresh"
