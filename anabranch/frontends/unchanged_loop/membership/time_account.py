"""Forwards to the account that all front ends share."""

from anabranch.job.time_account import TimeAccount as TimeAccount
