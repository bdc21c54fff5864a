"""`anabranch up`: the process that runs the server and the synchronizer, and serves one job after another."""
