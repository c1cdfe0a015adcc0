"""Several servers on one database: their leases, the nodes that each one serves, and the commits of the others."""
