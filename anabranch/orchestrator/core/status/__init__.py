"""Read-only views of the state: the status, findings and goodput."""
