"""Database plumbing for SQLite: connections, transactions and the schema."""
