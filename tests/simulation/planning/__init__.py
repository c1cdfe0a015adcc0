"""Previews and the planner."""
