"""`anabranch demo`: a complete run on one machine."""
