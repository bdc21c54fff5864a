"""The part of `anabranch up` that serves one job after another."""
