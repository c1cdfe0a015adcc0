"""Hardware discovery."""
