"""Command implementations, with one module per group of related verbs."""
