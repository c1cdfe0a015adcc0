"""Volumes, the replicas that share them, backups and restores."""
