"""Routes, addresses, ready lists and failover."""
