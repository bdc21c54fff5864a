"""Simulation of fleets and recorded runs with the decision core in virtual time."""
