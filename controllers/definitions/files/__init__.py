"""Discovers, loads and watches definition files."""
