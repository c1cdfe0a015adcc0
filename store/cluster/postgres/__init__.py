"""The store on PostgreSQL, whose driver is an extra."""
