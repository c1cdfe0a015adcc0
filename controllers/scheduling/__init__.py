"""Connects resources to the placer: requests, the provisioner, the backlog and the pool queue."""
