"""Routes for particular commands, such as apply, plan, logs, drain and undo."""
