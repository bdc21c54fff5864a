"""The decision core, a state machine without I/O, clock or torch. Start reading at `port.py`."""
