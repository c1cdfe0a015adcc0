"""Runs placement plugins and provider files in separate processes, with a timeout on every call."""
