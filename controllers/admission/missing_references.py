"""Checks that the pools, templates, secrets and blobs that a spec names exist."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.commands import command, set_secret
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import GivenWork, SecretKey, WholeSecret
from rmctl.resources.kinds.node import SpareSpec
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.spare_pool import SparePoolSpec
from rmctl.resources.names import BUILT_IN_KINDS, Ref
from rmctl.resources.quoting import quoted
from rmctl.resources.records.blobs import short_digest
from rmctl.resources.resource import Spec
from rmctl.resources.secret_references import describe_absence
from rmctl.resources.suggestions import closest, did_you_mean
from rmctl.resources.validation import FieldError, first_errors

UPLOAD_HINT = "use `from` instead, so that `rmctl apply` uploads it"


def check_own_pool(spec: BundleSpec | NodeServiceSpec, lookups: Lookups) -> list[FieldError]:
    """Check `spec.pool`. If the manifest omits it, the error explains that the name is a default."""
    problems = check_pool("spec.pool", spec.pool, lookups)
    if not problems or spec.pool is None or "pool" in spec.model_fields_set:
        return problems
    create = f"create the pool: {command('init pool', spec.pool)} | rmctl apply -f -"
    pools = ", ".join(sorted(lookups.pools()))
    hint = f"set spec.pool to one of {pools}, or {create}" if pools else create
    return [FieldError("spec.pool", f'not set, and the default pool "{spec.pool}" does not exist', hint)]


def check_pool(path: str, name: str | None, lookups: Lookups) -> list[FieldError]:
    if name is None or lookups.pool(name) is not None:
        return []
    return [not_found(path, "pool", name, lookups.pools())]


def check_templates(path: str, spares: SpareSpec | SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """Report unknown templates in `warmFor` and `reservedFor`."""
    templates = {*lookups.template_names()} if spares.warm_for or spares.reserved_for else set()
    return first_errors(
        not_found(f"{path}.{field}[{index}]", "template", name, templates)
        for field, names in (("warmFor", spares.warm_for), ("reservedFor", spares.reserved_for))
        for index, name in enumerate(names)
        if name not in templates
    )


def check_secret(ref: Ref, path: str, secret_key: SecretKey | WholeSecret, lookups: Lookups) -> list[FieldError]:
    if secret_key.key is None:
        if lookups.secret_keys(ref.project, secret_key.secret):
            return []
    elif lookups.secret(ref.project, secret_key.secret, secret_key.key):
        return []
    problem = f"secret not found: {describe_absence(secret_key.secret, secret_key.key)}"
    return [FieldError(path, problem, set_secret(ref.project, secret_key.secret, secret_key.key))]


def check_blobs(ref: Ref, spec: Spec | GivenWork, lookups: Lookups, pending: tuple[str, ...] = ()) -> list[FieldError]:
    """Report missing blobs, except those whose digest starts with one of `pending`."""
    parts: dict[str, GivenWork] = {"spec": spec} if isinstance(spec, GivenWork) else {}
    if isinstance(spec, BundleSpec):
        parts = {f"spec.jobs[{index}]": entry for index, entry in enumerate(spec.jobs)}
    return [
        FieldError(
            f"{field}.files.{path}.blob",
            f'blob {short_digest(source.blob)} not found in project "{ref.project}"',
            UPLOAD_HINT,
        )
        for field, work in parts.items()
        for path, source in work.files.items()
        if source.blob is not None
        and not source.blob.startswith(pending)
        and not lookups.blob(ref.project, source.blob)
    ]


def not_found(path: str, kind: str, name: str, names: Iterable[str]) -> FieldError:
    """This compares the name with every known one, so use `first_errors` for a list of references."""
    known = sorted(names)
    similar = closest(name, known)
    plural = next((each.plural for each in BUILT_IN_KINDS if each.name == kind), f"{kind}s")
    hint = "" if similar else f"{plural}: {', '.join(known) or 'none yet'}"
    return FieldError(path, f"{kind} {quoted(name)} not found{did_you_mean(similar)}", hint)
