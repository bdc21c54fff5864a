"""Everything that replaces a part of torch. `private_names.py` lists what it relies on."""
