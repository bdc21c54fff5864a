"""Shows a launch in the terminal and on the status page."""
