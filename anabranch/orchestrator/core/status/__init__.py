"""Read-only views of the state: the status snapshot, findings and goodput."""
