"""HTTP routes for reading, writing and watching resources of any kind."""
