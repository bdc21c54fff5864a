"""The rules of earlier revisions, as archives that `scripts/freeze_rules.py` writes and `../rules.py` imports."""
