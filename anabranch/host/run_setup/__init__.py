"""A run's directory, and the options and settings that define the run."""
