"""The client, the faults, and the workloads that combine the features of all subjects."""
