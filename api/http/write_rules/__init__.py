"""The checks, defaults and warnings of a write, including all that depend on the resource's kind."""
