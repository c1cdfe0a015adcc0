"""The node controller, which tracks liveness, health and capacity."""
