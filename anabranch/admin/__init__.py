"""Commands that act on a run through its server, from any machine."""
