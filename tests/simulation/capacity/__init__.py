"""Preemption, reservations, node selectors and node services."""
