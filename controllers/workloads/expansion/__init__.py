"""Turns the spec of a bundle or node service into the specs of its jobs."""
