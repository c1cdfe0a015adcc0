"""Kubernetes API endpoints that kubectl needs in addition to rmctl's own kinds."""
