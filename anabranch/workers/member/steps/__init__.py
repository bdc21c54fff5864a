"""What a worker trains next: its leased data and the size of each step."""
