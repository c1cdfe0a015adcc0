"""Treats the replacement of a tier's outdated instances as a rollout, with a canary, halts and stalls."""
