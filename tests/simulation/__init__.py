"""Deterministic simulation of the whole manager, with a virtual clock and seeded fault injection."""
