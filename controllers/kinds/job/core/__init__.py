"""What every step of a job's reconcile shares: its view, its decision, and the owners of its state."""
