"""Readiness, verdicts and advice."""
