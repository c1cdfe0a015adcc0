"""Decides whether, when and in which order jobs may be disrupted."""
