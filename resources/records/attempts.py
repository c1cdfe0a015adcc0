"""Names a job's attempts, whose numbers alone are ambiguous because each generation counts from 1."""

from __future__ import annotations


def generation_of(instance: str) -> int | None:
    """Return the job generation in an instance ID, `UID.GENERATION.ATTEMPT`, or None if the ID has another form."""
    match instance.rsplit(".", 2):
        case [_, generation, attempt] if generation.isdecimal() and attempt.isdecimal():
            return int(generation)
        case _:
            return None


def describe_attempt(instance: str) -> str:
    """Return a phrase such as `attempt 1 of job generation 3`."""
    if (generation := generation_of(instance)) is None:
        return f"instance {instance}"
    return f"attempt {instance.rpartition('.')[2]} of job generation {generation}"
