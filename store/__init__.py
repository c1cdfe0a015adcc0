"""The server's durable state.

This is the only package that contains SQL.
"""
