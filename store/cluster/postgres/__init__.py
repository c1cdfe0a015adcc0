"""The store on PostgreSQL. Only this package imports its driver, which is an extra."""
