"""`anabranch launch`: starts a training program and supervises its processes."""
