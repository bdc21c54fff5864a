"""Datasets of numbered examples, some of which choose the next one without the index."""

import torch
from torch.utils.data import Dataset


class Numbers(Dataset):
    """`choose` gets the dataset, which has the further attributes, and an index. It returns the example's number."""

    def __init__(self, choose, size=48, **attributes):
        self.choose = choose
        self.size = size
        vars(self).update(attributes)

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return self.choose(self, index), torch.ones(4)


def next_place(holder, _index):
    holder.place += 1
    return holder.place - 1


def popped(holder, _index):
    return holder.left.pop(0)
