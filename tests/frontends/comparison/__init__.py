"""A launched script does what it does alone.

`matrix` draws the options of the ordinary scripts in `scripts/`, which record what they can observe. `runs` starts
them alone, as one worker and as a fleet with faults. `differences` holds the records against one another, and is the
list of the intended differences: any other fails.

ANABRANCH_COMPARISONS=100 runs the first hundred seeds of each kind, and ANABRANCH_COMPARISONS=40:50 those ten.
"""
