"""The address controller."""
