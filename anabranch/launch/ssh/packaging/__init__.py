"""Decides on the launching machine what a launch sends: the command, the files, the packages and the variables."""
