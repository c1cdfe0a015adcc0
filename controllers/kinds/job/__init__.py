"""The job controller, which schedules, starts, restarts and stops jobs."""
