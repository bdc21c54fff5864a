"""A module that `train.py` imports only in mid-training."""


def term(outputs, kind):
    return (outputs.square() if kind == "square" else outputs.abs()).mean()
