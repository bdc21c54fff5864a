"""Joins the job, keeps pace with the other workers, pauses with them and leaves."""
