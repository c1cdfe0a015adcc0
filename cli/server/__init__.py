"""Assembly and startup of the server process."""
