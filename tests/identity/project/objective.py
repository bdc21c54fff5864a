"""The loss of `train.py`."""


def error(outputs, labels):
    return (outputs - labels).square().mean()
