"""Stops, moves, drains and protection."""
