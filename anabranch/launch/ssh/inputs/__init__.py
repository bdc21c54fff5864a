"""Finds what a script needs besides its project, brings it to the machines, and checks that nothing is missing."""
