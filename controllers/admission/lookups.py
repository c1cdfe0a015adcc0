"""What a kind's `validate` hook can read, and what it returns."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

from rmctl.controllers.admission.route_index import RouteIndex
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Claim
from rmctl.resources.names import Ref
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError

ErrorsAndWarnings = Sequence[FieldError | str]
"""A string is a warning. Warnings are dropped if there is any error."""


class Lookups(Protocol):
    """Looks up other resources, both in the store and in the same request."""

    def pool(self, name: str) -> Document | None:
        """Return the pool's spec, or None if the pool does not exist."""
        ...

    def pools(self) -> Iterable[str]: ...

    def template(self, project: str, name: str) -> Document | None:
        """Return the template's spec, or None if the template does not exist."""
        ...

    def template_names(self) -> Iterable[str]:
        """Return the template names across all projects."""
        ...

    def bundle(self, project: str, name: str) -> Document | None:
        """Return the bundle's spec, or None if the bundle does not exist."""
        ...

    def volume(self, project: str, name: str) -> Document | None:
        """Return the volume's spec, or None if the volume does not exist."""
        ...

    def secret(self, project: str, name: str, key: str) -> bool:
        """Return True if the secret exists and contains the key."""
        ...

    def secret_keys(self, project: str, name: str) -> Collection[str]:
        """Return the secret's keys. Empty if it does not exist."""
        ...

    def blob(self, project: str, digest: str) -> bool:
        """Return True if the blob has been uploaded to the project."""
        ...

    def criteria(self) -> Collection[str]:
        """Return the valid ranking criteria. Empty if they are unknown, for example when validating offline."""
        ...

    def providers(self) -> Collection[str]:
        """Return the names of the provider files in the settings of any server."""
        ...

    def stored(self, ref: Ref) -> Spec | None:
        """Return the resource's spec before this write, or None if the resource is new."""
        ...

    def experiment(self, name: str) -> bool:
        """Return True if the experiment is enabled in the server settings."""
        ...

    def specs(self, kind: str) -> Mapping[str, Document]:
        """Return the specs of a cluster-wide kind, by name."""
        ...

    def claimants(self, claim: Claim) -> Sequence[Ref]:
        """Return the bundles that name this host, port or address."""
        ...

    def routes(self) -> RouteIndex:
        """Return the routes of all bundles."""
        ...

    def count_submitted_routes(self, except_for: Ref) -> int:
        """Count the routes of the request's other bundles, without validating them."""
        ...

    def count_untouched_routes(self, except_for: Ref) -> int:
        """Count the routes of the other stored bundles that are not in the request."""
        ...

    def fenced_jobs(self, pool: str) -> Iterable[str]:
        """Return the pool's jobs that have `onDisconnect: stop`."""
        ...
