"""Stored records and value types that are not resources."""
