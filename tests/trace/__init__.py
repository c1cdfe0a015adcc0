"""Compares the decisions that the controllers make in two commits."""
