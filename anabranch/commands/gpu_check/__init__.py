"""`anabranch gpu-check`: verifies and measures Anabranch on this machine's device.

`check.py` runs the checks. It never imports torch, which would take memory from the device that it measures, so
`script.py` and `timings.py` run in processes of their own.
"""
