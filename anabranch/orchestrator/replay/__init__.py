"""Recording and replay of a run's decisions and merges."""
