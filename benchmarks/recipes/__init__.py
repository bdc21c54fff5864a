"""Times loops that need their own steps, alone and on two workers."""
