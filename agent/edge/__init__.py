"""Runs the edge's proxies on this node, and reads their request log."""
