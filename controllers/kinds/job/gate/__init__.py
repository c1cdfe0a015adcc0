"""The gate, which every disruption of a job's instance has to pass."""
