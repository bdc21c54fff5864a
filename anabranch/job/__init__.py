"""A script's part in the job that a run owns: its data order, its batches and its progress."""
