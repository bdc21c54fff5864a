"""A worker's session, which connects a training thread and its model to a run."""

from anabranch.workers.session.single import Session as Session
