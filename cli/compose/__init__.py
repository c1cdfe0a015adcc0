"""Loads compose files, and converts them to bundles."""
