"""Starts an instance that has an allocation, and tracks it."""
