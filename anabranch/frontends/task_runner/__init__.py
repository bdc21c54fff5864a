"""The processes behind `anabranch worker` and `anabranch evaluator`."""
