"""Reads, masks and removes the job logs on this node."""
