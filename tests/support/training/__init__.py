"""Models, optimizers and training loops."""
