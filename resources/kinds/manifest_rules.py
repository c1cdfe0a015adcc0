"""Validation of new manifests, which rejects some values that stored resources may still contain."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import NO_USER, Work
from rmctl.resources.kinds.job_fields.references import FORMS, job_reference
from rmctl.resources.kinds.node import NodeSpec
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.pool import PoolSpec, Tier
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.kinds.spare_pool import broken_tag_rules
from rmctl.resources.kinds.tier_rules import tier_findings
from rmctl.resources.model import SpecFinding
from rmctl.resources.names import key_problem
from rmctl.resources.records.images import is_reference
from rmctl.resources.resource import Spec
from rmctl.resources.substitution import (
    FLOATING_ADDRESS,
    NODE_ADDRESS,
    OWN_PORT,
    PARAMETER,
    REPLICA,
    RUN_TIME,
    SECRET_VARIABLE,
    TASK_INDEX,
    reference_names,
)
from rmctl.resources.validation import FieldError, first_errors

KNOWN = (NODE_ADDRESS, OWN_PORT, RUN_TIME, TASK_INDEX, FLOATING_ADDRESS)
"""References with a fixed name."""
REPLACED = f"${{{PARAMETER}NAME}}, ${{{SECRET_VARIABLE}NAME}}, {', '.join(f'${{{name}}}' for name in KNOWN)}, {FORMS}"


def new_value_errors(spec: Spec, stored: Spec | None = None) -> list[FieldError]:
    """Return errors for the first invalid values, except those that the stored resource already has in that field."""
    before = {name: part for _, name, part in _parts(stored)}
    return first_errors(
        error
        for path, name, part in _parts(spec)
        for error in _new_errors(path, _findings(part), _findings(before.get(name)))
    )


def _parts(spec: Spec | None) -> Iterator[tuple[str, str, Spec | Work | Tier]]:
    """Yield (path, name, part) for each named list item, or for the whole spec.

    Items are matched with their stored versions by name, so reordering them does not cause new errors.
    """
    match spec:
        case BundleSpec():
            yield from ((f"spec.jobs[{index}]", entry.job_name, entry) for index, entry in enumerate(spec.jobs))
        case PoolSpec():
            yield from ((f"spec.tiers[{index}]", tier.name, tier) for index, tier in enumerate(spec.tiers))
        case NodeServiceSpec():
            yield "spec.job", "", spec.job
        case Spec():
            yield "spec", "", spec


def _new_errors(path: str, findings: Iterator[SpecFinding], stored: Iterator[SpecFinding]) -> Iterator[FieldError]:
    existing = {(finding.field, finding.value) for finding in stored}
    return (
        FieldError(f"{path}.{finding.field}", finding.message, code=finding.code, missing=finding.missing)
        for finding in findings
        if (finding.field, finding.value) not in existing
    )


def _findings(value: Spec | Work | Tier | None) -> Iterator[SpecFinding]:
    match value:
        case Tier():
            yield from tier_findings(value)
        case Work():
            yield from _job_findings(value)
        case NodeSpec():
            yield from _text_findings(
                (f"taints[{index}].value", taint.value) for index, taint in enumerate(value.taints)
            )
            spare = {} if value.spare is None else value.spare.model_dump(by_alias=True)
            for rule in broken_tag_rules(spare):
                yield SpecFinding(f"spare.{rule.field}", spare[rule.field], rule.message, rule.code)
        case ReservationSpec():
            yield from _text_findings(
                (("holder", value.holder), ("tenant", value.tenant), ("idempotencyKey", value.idempotency_key))
            )


def _text_findings(texts: Iterable[tuple[str, str | None]]) -> Iterator[SpecFinding]:
    """Check identifiers that users may have to type elsewhere. They must be non-empty and on a single line."""
    for field, text in texts:
        problem = None if text is None else key_problem(text)
        if problem is not None:
            yield SpecFinding(field, text, problem)


def _job_findings(work: Work) -> Iterator[SpecFinding]:
    """Check for unsupported fields, and for references that no node could resolve."""
    if work.run_as is not None:
        yield SpecFinding("runAs", work.run_as, NO_USER)
    if work.image is not None and not is_reference(work.image):
        message = f'"{work.image}" is not a valid image reference (examples: nginx:1.27, registry.example/api:1.4)'
        yield SpecFinding("image", work.image, message)
    for field, text in work.texts_with_references():
        for name in dict.fromkeys(reference_names(text)):
            escaped = f"use $${{{name}}} to pass it through literally"
            if name.startswith(SECRET_VARIABLE):
                if field.startswith("files."):
                    yield SpecFinding(
                        field, text, f"${{{name}}} is only available in command, env and probes; {escaped}"
                    )
            elif name in REPLICA:
                if not field.startswith("files."):
                    yield SpecFinding(field, text, f"${{{name}}} changes while the job runs, so only files can use it")
            elif name not in KNOWN and not name.startswith(PARAMETER) and job_reference(name) is None:
                message = f"unknown reference ${{{name}}}: only {REPLACED} are substituted; {escaped}"
                yield SpecFinding(field, text, message)
