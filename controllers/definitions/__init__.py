"""Custom kinds: discovers, validates and runs their definition files."""
