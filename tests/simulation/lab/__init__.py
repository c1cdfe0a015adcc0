"""Machines that members share: personal jobs, job control and charges."""
