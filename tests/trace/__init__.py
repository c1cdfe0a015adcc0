"""Compares the controllers' decisions, the HTTP responses and the commands' output of two commits."""
