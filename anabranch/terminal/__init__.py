"""Output for terminals and spreadsheets."""
