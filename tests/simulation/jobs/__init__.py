"""A job's life: its phase, retries, lost instances and end time."""
