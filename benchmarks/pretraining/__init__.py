"""Launches of nanoGPT, nanochat and llama2.c, as they are cloned."""
