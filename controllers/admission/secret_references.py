"""Rules for `${env.NAME}`, which puts a `secretEnv` value into a job's command or probes."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.substitution import SECRET_VARIABLE, referenced_variables


def secret_reference_problems(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield (field, error) for each reference that has no value, or whose value could not be kept secret.

    Program names appear in error messages, and an array's commands are written to the node's disk.
    """
    programs = ("readiness.exec[0]", "liveness.exec[0]", *(() if spec.image else ("command[0]",)))
    for field, text in spec.texts_with_references():
        for name in referenced_variables([text]):
            reference = f"${{{SECRET_VARIABLE}{name}}}"
            if name not in spec.secret_env:
                yield field, f'{reference} has no value: "{name}" is not in secretEnv'
            elif spec.tasks is not None:
                yield field, f"{reference} cannot be combined with tasks; read ${name} in a shell instead"
            elif field in programs:
                yield field, f"{reference} cannot be part of the program's name; use it in an argument"
