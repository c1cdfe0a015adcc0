"""Detects nodes that have stopped sending heartbeats."""
