"""Gangs: jobs that are placed, started and restarted together."""
