"""Text renderings of resources: `get` rows, the `describe` grid, and editable YAML."""
