"""Checks that a spec must pass before it is stored, and that involve other resources."""
