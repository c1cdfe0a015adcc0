"""Support for multiple servers on one database: leases, agent stream ownership, and the shared commit log."""
