"""Notices a model that keeps a recurrent memory from one batch to the next, which workers cannot share.

`attributes.py` finds the tensors that a step has changed, `dataflow.py` tells a memory from an average, a cache or a
log, and `guard.py` decides when to look and which worker continues.
"""
