"""What the front ends for transformers and Lightning have in common."""
