"""Pure numpy numerics without I/O, torch or a clock.

`fragments` groups tensors, `codecs` encodes them, `average` aggregates updates and `outer` applies the result.
`merger` validates updates and combines these steps for one fragment.
"""
