"""Divides each batch among the workers, if the loss allows that."""
