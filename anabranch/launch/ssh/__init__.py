"""`anabranch launch --on`: runs one command as a worker on several machines, over SSH."""
