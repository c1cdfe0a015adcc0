"""Output: terminal-safe text, tables, machine-readable formats, and interactive rendering."""
