"""Reconciles arrays: jobs that run many tasks in slots."""
