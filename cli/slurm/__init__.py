"""Slurm's commands, implemented as clients of the ordinary API."""
