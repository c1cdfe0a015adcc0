"""Resource models: the kinds, their specs and statuses, and the types they share."""
