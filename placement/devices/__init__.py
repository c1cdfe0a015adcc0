"""Device topology, matching and selection."""
