"""Converts the resources of earlier releases when the server starts."""
