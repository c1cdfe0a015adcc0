"""Manifest loading and validation."""
