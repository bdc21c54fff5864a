"""The front end for PyTorch Lightning's `Trainer`."""
