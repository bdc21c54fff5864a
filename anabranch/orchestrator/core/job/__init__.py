"""The job that a run owns: its progress, the division of its batch, its evaluations and its end."""
