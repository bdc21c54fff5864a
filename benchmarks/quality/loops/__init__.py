"""Unchanged loops whose workers train whole batches in turn, compared with the same loops alone."""
