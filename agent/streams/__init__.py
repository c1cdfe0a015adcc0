"""Serves the streams into jobs: `exec`, `cp` and tunnels."""
