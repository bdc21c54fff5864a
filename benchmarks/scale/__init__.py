"""Cost of large fleets and of clusters."""
