"""Tests in both directions whether a shared fine-tuning gives the model that the script gives alone."""
