"""Validates the edge and addresses, and a bundle's claims on hosts, ports and addresses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.missing_references import check_secret, not_found
from rmctl.resources.kinds.address import AddressSpec
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.edge import SERVICE, EdgeSpec
from rmctl.resources.kinds.job_entry import SecretKey
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import CHAIN_KEY, MAX_HOSTS, PRIVATE_KEY
from rmctl.resources.names import Ref
from rmctl.resources.validation import CLAIMED, FieldError, Invalid, parse


def check_claims(ref: Ref, spec: BundleSpec, lookups: Lookups) -> Iterator[FieldError | str]:
    """Only new claims are checked against `allow` and the limit, so that neither blocks an unrelated change."""
    if not any(spec.claims()):
        return
    edge, stored = _find_edge(lookups), lookups.stored(ref)
    known = {claim for _, claim in stored.claims()} if isinstance(stored, BundleSpec) else set()
    for field, claim in spec.claims():
        (kind, name), path = claim, f"spec.{field}"
        if claim in known:
            continue
        rival = next((other for other in lookups.claimants(claim) if other != ref), None)
        if kind == "address" and (error := _check_address(path, name, ref.project, edge, lookups)):
            yield error
        elif kind == "route" and edge is not None and (refusal := edge.refusal(ref.project, name)):
            yield FieldError(path, f'"{name}" cannot be claimed: {refusal}')
        elif rival is not None and rival.project == ref.project:
            hint = "remove it there, in the same apply or before"
            yield FieldError(path, f'"{name}" is already used by {rival}', hint, code=CLAIMED)
        elif rival is not None:
            hint = "an administrator sees which with: rmctl get routes -A"
            yield FieldError(path, f'"{name}" is already used by another project', hint, code=CLAIMED)
    routes = {name for _, (kind, name) in spec.claims() if kind == "route"}
    has_new_route = any(("route", name) not in known for name in routes)
    if has_new_route and (total := len(routes | lookups.routes_except(ref))) > MAX_HOSTS:
        yield FieldError("spec.jobs", f"the fleet would have {total} routes; the limit is {MAX_HOSTS}")
    yield from _check_certificates(ref, spec, edge, lookups)


def _check_address(path: str, name: str, project: str, edge: EdgeSpec | None, lookups: Lookups) -> FieldError | None:
    owned = [each for each, spec in lookups.specs("address").items() if spec.get("project", "default") == project]
    if name not in owned:
        others = f"; it has {', '.join(owned)}" if owned else ""
        return FieldError(path, f'project {project} has no address "{name}"{others}', "see `rmctl explain address`")
    return FieldError(path, f'"{name}" is already used by the edge') if edge and edge.address == name else None


def _check_certificates(
    ref: Ref, spec: BundleSpec, edge: EdgeSpec | None, lookups: Lookups
) -> Iterator[FieldError | str]:
    for index, entry in enumerate(spec.jobs):
        for number, route in enumerate(entry.routes):
            path = f"spec.jobs[{index}].routes[{number}]"
            if own := route.certificate:
                for key in (CHAIN_KEY, PRIVATE_KEY):
                    yield from check_secret(ref, f"{path}.certificate", SecretKey(secret=own.secret, key=key), lookups)
            if edge is None:
                yield f"{path}: {route.claim} will not be served until the fleet has an edge; see `rmctl explain edge`"
            elif route.host and route.certificate is None and edge.acme is None:
                yield f"{path}: {route.host} will have no certificate; set `certificate` here, or `acme` in the edge"


def _find_edge(lookups: Lookups) -> EdgeSpec | None:
    with suppress(Invalid):  # reported when the edge is admitted
        return next((parse(EdgeSpec, document) for document in lookups.specs("edge").values()), None)
    return None


def validate_edge(ref: Ref, spec: EdgeSpec, lookups: Lookups) -> Iterator[FieldError | str]:
    if other := next((name for name in lookups.specs("edge") if name != ref.name), None):
        yield FieldError("metadata.name", f'a fleet has one edge, and it is named "{other}"')
        return
    for taken in (Ref("bundle", SERVICE, PROJECT), Ref("node-service", SERVICE)):
        if (stored := lookups.stored(taken)) and not getattr(stored, "proxy", None):
            yield FieldError("kind", f"the edge needs the name of {taken}")
    for field, port in zip(("httpPort", "httpsPort"), spec.own_ports, strict=True):
        for user in lookups.claimants(("route", port)):
            yield FieldError(f"spec.{field}", f"{port} is used by a route of {user}")
    if spec.address is not None:
        if spec.address not in (addresses := lookups.specs("address")):
            yield not_found("spec.address", "address", spec.address, addresses)
        for user in lookups.claimants(("address", spec.address)):
            yield FieldError("spec.address", f'"{spec.address}" is already used by {user}')
    if spec.acme is not None and spec.acme.ca_certificate and "CERTIFICATE-----" not in spec.acme.ca_certificate:
        yield (
            "spec.acme.caCertificate: has no BEGIN CERTIFICATE line, so orders will fail;"
            " put the certificate itself here, not its path"
        )


def validate_address(ref: Ref, spec: AddressSpec, lookups: Lookups) -> Iterator[FieldError]:
    field = "spec.ip" if spec.ip else "spec.aws.allocation"
    for name, other in lookups.specs("address").items():
        if name != ref.name and spec.identity in (other.get("ip"), (other.get("aws") or {}).get("allocation")):
            yield FieldError(field, f'"{spec.identity}" is already address/{name}')
    for user in lookups.claimants(("address", ref.name)):
        if user.project != spec.project and lookups.stored(user):
            yield FieldError("spec.project", f"{user} in project {user.project} uses the address")
