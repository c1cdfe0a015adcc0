"""Serves the methods with which a custom resource reads and owns other resources."""
