"""Lets the script pass through another worker's batch by repeating one of this worker's."""
