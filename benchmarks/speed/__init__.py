"""Speed of merges, transfers, rounds and training steps."""
