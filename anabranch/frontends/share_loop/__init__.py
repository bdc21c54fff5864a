"""`anabranch.share`: a plain training loop as a worker of the run's job."""
