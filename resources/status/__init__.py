"""Interprets a resource's status: its health, how it ended, and the root cause of its problems."""
