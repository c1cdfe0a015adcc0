"""Capacity accounting: what each node offers, and what has been allocated."""
