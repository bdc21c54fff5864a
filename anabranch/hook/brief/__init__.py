"""The script's side of the *brief run* of `launch --estimate`. These modules need only the standard library."""
