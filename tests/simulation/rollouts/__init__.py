"""Updates, halts and undo."""
