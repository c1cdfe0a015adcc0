"""Controllers for the built-in kinds."""
