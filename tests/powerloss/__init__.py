"""Power loss tests: possible disk states, rebuilt from the traced writes and syncs of a real run."""
