"""Finds a node for a job, or says why it needs none or has to wait."""
