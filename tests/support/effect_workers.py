"""Drives effect workers synchronously, without their background tasks."""


def try_effect(workers, claim):
    """Try one effect once and store its outcome, as a worker and the receipt task would."""
    workers._try_all([claim])
    workers._store_all(workers._drain_results())
