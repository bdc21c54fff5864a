"""Keeps the weights of an unchanged loop's pauses, and hands them to a worker that comes late.

A *snapshot* has the float32 weights that a script saw at one pause. The host and the workers are its *holders*. Each
takes it from what it has anyway, so nothing crosses a link until a late worker asks, and any one machine may be lost.
"""
