"""Moves a job to another node, for a migration or for an update with `overlap`."""
