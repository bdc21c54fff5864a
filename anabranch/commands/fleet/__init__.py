"""The names under which releases up to 0.13 ran their programs on a machine. See `launch/ssh/remote/`."""
