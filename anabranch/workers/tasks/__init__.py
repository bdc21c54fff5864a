"""Training tasks for `anabranch worker`."""
