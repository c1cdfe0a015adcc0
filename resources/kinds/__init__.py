"""The spec and status models of the built-in kinds."""
