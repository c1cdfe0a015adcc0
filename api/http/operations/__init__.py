"""Routes for operational commands, such as drain, undo and backup."""
