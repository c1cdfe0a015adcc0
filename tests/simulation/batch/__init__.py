"""Arrays, gangs, dependencies, queues and time limits."""
