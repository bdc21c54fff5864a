"""Small helpers that every package of the workers may use."""
