"""`anabranch launch`: makes an unchanged training program a worker of the run's job."""
