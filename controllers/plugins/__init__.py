"""Runs placement plugins in a separate process, with a timeout on every call."""
