"""Backups, restores, audits and data retention."""
