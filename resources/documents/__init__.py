"""Strict JSON and YAML parsing, shared by the client (for files) and the server (for requests)."""
