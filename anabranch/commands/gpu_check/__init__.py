"""`anabranch gpu-check`: compares launched scripts with themselves alone, on this machine's device."""
