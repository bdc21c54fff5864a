"""Tests the planner on seeded fleets and long jobs, in virtual time. README.md describes the method."""
