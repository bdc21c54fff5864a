"""Times whole jobs with real processes on rate-limited links."""
