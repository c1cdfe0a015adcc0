"""The route controller."""
