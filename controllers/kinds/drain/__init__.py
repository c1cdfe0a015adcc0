"""The drain controller, which moves a node's jobs elsewhere so that its machine can be terminated."""
