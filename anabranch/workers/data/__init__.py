"""Training data: file readers, tokenization and indexable datasets."""
