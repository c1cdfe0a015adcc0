"""Commands that modify individual resources, and that undo such changes."""
