"""What a loop keeps outside its model, and how that reaches a worker that has skipped steps or epochs."""
