"""Resolves the resources that a write references."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property

from pydantic import ValidationError

from rmctl.controllers.admission.route_index import RouteIndex
from rmctl.controllers.admission.traffic import count_routes, has_claims
from rmctl.controllers.fleet.traffic import claims_of, list_claiming_bundles
from rmctl.resources.bounded_validation import validate_bounded
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import BundleSpec, Claim
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.resource import Spec
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.cluster import roster
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.resource_rows import RESOURCES
from rmctl.store.specs import blobs

EXPERIMENTS = "experiments"
"""The `meta` table key that lists the enabled experiments. The server writes it at startup."""


class References:
    """Resolves a spec's references, first against the current batch and then against the store.

    `criteria` lists the criterion IDs that a pool's ranking may use. `secret_keys` holds the (project, secret, key)
    of each value that the batch sets. The routes and addresses of the bundles in `leaving` count as free.
    """

    def __init__(
        self,
        tx: Tx,
        batch: Mapping[Ref, Document] | None = None,
        *,
        criteria: Collection[str] = (),
        secret_keys: Collection[tuple[str, str, str]] = (),
        leaving: Collection[Ref] = (),
    ) -> None:
        self._leaving = leaving
        self._secret_keys = secret_keys
        self._tx = tx
        self._criteria = criteria
        self._batch = batch or {}

    def is_submitted(self, ref: Ref) -> bool:
        return ref in self._batch

    def pool(self, name: str) -> Document | None:
        return self._spec(Ref("pool", name))

    def pools(self) -> Iterable[str]:
        stored = {pool.name for pool in resources.list_all(self._tx, "pool")}
        return stored | {ref.name for ref in self._batch if ref.kind == "pool"}

    def template(self, project: str, name: str) -> Document | None:
        return self._spec(Ref("template", name, project))

    def template_names(self) -> Iterable[str]:
        stored = {template.name for template in resources.list_all(self._tx, "template")}
        return stored | {ref.name for ref in self._batch if ref.kind == "template"}

    def bundle(self, project: str, name: str) -> Document | None:
        return self._spec(Ref("bundle", name, project))

    def volume(self, project: str, name: str) -> Document | None:
        return self._spec(Ref("volume", name, project))

    def secret(self, project: str, name: str, key: str) -> bool:
        return (project, name, key) in self._secret_keys or secrets.contains(self._tx, project, name, key)

    def secret_keys(self, project: str, name: str) -> Collection[str]:
        stored = {each.key for each in secrets.list_all(self._tx, project) if each.name == name}
        return stored | {key for *secret, key in self._secret_keys if secret == [project, name]}

    def blob(self, project: str, digest: str) -> bool:
        return blobs.find(self._tx, project, digest) is not None

    def criteria(self) -> Collection[str]:
        return self._criteria

    def providers(self) -> Collection[str]:
        return roster.list_provider_files(self._tx)

    def stored(self, ref: Ref) -> Spec | None:
        resource = resources.find(self._tx, ref)
        return None if resource is None else resource.spec

    def experiment(self, name: str) -> bool:
        return name in (meta.find(self._tx, EXPERIMENTS) or ())

    def fenced_jobs(self, pool: str) -> Iterable[str]:
        jobs = (job for job in resources.list_all(self._tx, "job") if isinstance(job, Job))
        return [
            job_display_name(job.name) for job in jobs if job.spec.pool == pool and job.spec.on_disconnect == "stop"
        ]

    def specs(self, kind: str) -> Mapping[str, Document]:
        refs = {
            *(each.ref for each in resources.list_all(self._tx, kind)),
            *self._refs_by_kind.get(kind, ()),
        }
        return {ref.name: spec for ref in sorted(refs) if (spec := self._spec(ref)) is not None}

    def claimants(self, claim: Claim) -> Sequence[Ref]:
        return self._claims.get(claim, ())

    def routes(self) -> RouteIndex:
        return self._routes

    def count_submitted_routes(self, except_for: Ref) -> int:
        return self._submitted_routes - count_routes(self._batch.get(except_for, {}))

    def count_untouched_routes(self, except_for: Ref) -> int:
        specs = (spec for ref, spec in self._untouched_bundles.items() if ref != except_for)
        return sum(len(entry.routes) for spec in specs for entry in spec.jobs)

    @cached_property
    def _refs_by_kind(self) -> Mapping[str, Sequence[Ref]]:
        refs: dict[str, list[Ref]] = {}
        for ref in self._batch:
            refs.setdefault(ref.kind, []).append(ref)
        return refs

    @cached_property
    def _routes(self) -> RouteIndex:
        return RouteIndex(self._claiming_bundles)

    @cached_property
    def _submitted_routes(self) -> int:
        return sum(count_routes(spec) for ref, spec in self._batch.items() if ref.kind == "bundle")

    @cached_property
    def _untouched_bundles(self) -> Mapping[Ref, BundleSpec]:
        stored = list_claiming_bundles(self._tx)
        return {ref: spec for ref, spec in stored.items() if ref not in self._batch and ref not in self._leaving}

    @cached_property
    def _claims(self) -> Mapping[Claim, Sequence[Ref]]:
        return claims_of(self._claiming_bundles)

    @cached_property
    def _claiming_bundles(self) -> Mapping[Ref, BundleSpec]:
        """The batch's specs replace the stored ones, so one apply can move a host from one bundle to another."""
        bundles = dict(self._untouched_bundles)
        for ref in self._refs_by_kind.get("bundle", ()):
            if not has_claims(self._batch[ref]):
                continue
            if isinstance(self._tx, Draft):
                self._tx.checkpoint()
            with suppress(ValidationError):  # reported when that bundle is admitted
                bundles[ref] = validate_bounded(BundleSpec, self._batch[ref])
        return bundles

    def expected_reads(self) -> list[Ref]:
        """Return the batch's resources, and the node services that admission looks up under its bundles' names."""
        bundles = self._batch if RESOURCES.may_have_kind(self._tx, "node-service") else ()
        return [*self._batch, *(Ref("node-service", ref.name) for ref in bundles if ref.kind == "bundle")]

    def _spec(self, ref: Ref) -> Document | None:
        if ref in self._batch:
            return self._batch[ref]
        resource = resources.find(self._tx, ref)
        document: Document | None = None if resource is None or resource.deleting else resource.document
        return document
