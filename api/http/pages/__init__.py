"""The web UI: an overview and a page per resource, each also available as JSON."""
