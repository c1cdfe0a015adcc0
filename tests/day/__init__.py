"""One real fleet under random actions and faults, judged by what its jobs record."""
