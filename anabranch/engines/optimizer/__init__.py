"""What a job does to the script's optimizer step: its rates, clipping and gradient scale."""
