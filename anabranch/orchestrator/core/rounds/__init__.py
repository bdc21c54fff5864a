"""The life cycle of a round: opening, validation of contributions, and closing."""
