"""Fills, backs up, moves and measures the copies of volumes, with the tools that are installed on the node."""
