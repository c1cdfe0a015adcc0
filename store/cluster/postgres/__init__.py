"""The PostgreSQL backend.

Its driver is an optional dependency.
"""
