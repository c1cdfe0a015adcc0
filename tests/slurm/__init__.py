"""Compares rmctl's Slurm client with Debian's Slurm."""
