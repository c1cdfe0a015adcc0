"""Runs and supervises the jobs on this node."""
