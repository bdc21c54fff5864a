"""The part of `anabranch launch` that runs inside the launched program: its start-up hook and its options."""
