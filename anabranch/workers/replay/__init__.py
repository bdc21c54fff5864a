"""Training traces and their bit-exact replay."""
