"""Makes the job of an unchanged loop one run in W&B or MLflow."""
