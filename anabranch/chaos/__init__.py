"""Fault injection on a real local fleet, compared with synchronous training under the same faults."""
