"""Makes a job one run in W&B or MLflow, and lets one of its workers push to the Hub."""
