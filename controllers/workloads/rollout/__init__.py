"""Decides which jobs receive a new version, and which version to return to."""
