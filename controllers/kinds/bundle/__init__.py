"""The bundle controller, which creates a bundle's jobs and aggregates their status."""
