"""Fast placement using a pool's index."""
