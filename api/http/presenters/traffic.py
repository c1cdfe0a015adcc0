"""Presents routes, addresses and the edge."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from rmctl.api.http.presenters import requests
from rmctl.api.http.presenters.base import Findings, Measurements, Presenter, Sources, Tiers, joined
from rmctl.api.http.presenters.report import Fact, Section
from rmctl.api.http.route_requests import read_load
from rmctl.resources.commands import command, set_secret
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.edge import Edge, service_name
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY, Route
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.status.health import NOT_RENEWED, SERVER_ERRORS
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class RoutePresenter(Presenter[Route]):
    kind = "route"
    measured_columns = requests.COLUMNS

    @classmethod
    def read_measurements(cls, tx: Tx) -> Measurements:
        return partial(requests.request_cells, edge=read_load(tx))

    def where(self, _tiers: Tiers) -> str:
        return f"{self.resource.spec.bundle}/{self.resource.spec.job}"

    def detail(self) -> str:
        spec = self.resource.spec
        return self._state() if spec.host in (None, self.resource.name) else f"{spec.claim} {self._state()}"

    def _state(self) -> str:
        certificate, failed = self.resource.status.certificate, self.true_condition("CertificateFailed")
        if certificate is None:
            return self.ready.message
        expiry = f"certificate valid until {rfc3339(certificate.not_after)[:10]}"
        return joined(
            self.ready.message,
            expiry,
            failed.message if failed and self.ready.reason != NOT_RENEWED else "",
            separator="; ",
        )

    def facts(self) -> Iterable[Fact]:
        route = self.resource
        if route.spec.host not in (None, route.name):
            yield Fact("Matches", route.spec.claim)
        if route.spec.allow_from:
            yield Fact("Allowed from", joined(*route.spec.allow_from))
        yield Fact("Bundle", route.spec.bundle, Ref("bundle", route.spec.bundle, route.project))
        for backend in route.spec.backends:
            yield Fact("Backend", f"{backend.job} at {backend}", job_ref(backend.job, route.project))
        yield Fact("Edge nodes", joined(*route.status.edges) or "none")
        if (certificate := route.status.certificate) is not None:
            renewal = "" if certificate.source else f"due for renewal at {rfc3339(int(certificate.renew_at))}"
            expiry = f"valid until {rfc3339(certificate.not_after)}"
            yield Fact("Certificate", joined(f"from {certificate.issuer}", expiry, renewal))
        if (issuance := route.status.issuance) is not None and issuance.state != "Valid":
            yield Fact("Issuance", f"{issuance.state}: {issuance.message}")

    def details(self, tx: Tx) -> Iterable[Section]:
        return (requests.requests_section(self.resource, read_load(tx)),)

    def explain(self, _tx: Tx, _sources: Sources) -> Findings:
        route, issuance = self.resource, self.resource.status.issuance
        if self.ready.reason == SERVER_ERRORS:
            jobs = [job_ref(place.job, route.project) for place in route.spec.backends[:1]]
            return Findings([], tuple(command("logs", ref) for ref in (route.ref, *jobs)))
        if issuance is not None and issuance.retry_at is not None:
            return Findings([], (command("reconcile", route.ref),))
        if self.ready.reason == "NoUsers":
            return Findings([], (command("secret list", project=route.project),))
        if self.ready.reason == NOT_RENEWED and (own := route.spec.certificate) is not None:
            return Findings([], tuple(set_secret(route.project, own.secret, key) for key in (CHAIN_KEY, PRIVATE_KEY)))
        proxy = job_ref(f"{service_name(route.spec.proxy)}/primary/{next(iter(route.status.edges), 'none')}", PROJECT)
        steps = {
            "NoBackend": command("why", Ref("bundle", route.spec.bundle, route.project)),
            "NoEdge": "rmctl get edges",
            "StaleEdge": "rmctl get edges",
            "Unreachable": "rmctl get addresses",
            "Serving": command("logs", route.ref if route.spec.host else proxy),
        }
        return Findings([], tuple(filter(None, [steps.get(self.ready.reason)])))


class AddressPresenter(Presenter[Address]):
    kind = "address"

    def where(self, _tiers: Tiers) -> str:
        return joined(*self.resource.status.holders, separator=",")

    def detail(self) -> str:
        return f"{self.resource.spec.identity} {self.ready.message}"

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.spec, self.resource.status
        yield Fact("Address", joined(spec.identity, spec.aws.region if spec.aws else ""))
        yield Fact("Used by", status.user or f"nothing; available to project {spec.project} and the edge")
        yield from (Fact("Holder", node, Ref("node", node)) for node in status.holders)
        if status.ranks:
            yield Fact("VRRP ranks", joined(*(f"{node} {rank}" for node, rank in status.ranks.items())))


class EdgePresenter(Presenter[Edge]):
    kind = "edge"
    children_title = "Proxies"

    def where(self, _tiers: Tiers) -> str:
        return self.resource.spec.nodes

    def facts(self) -> Iterable[Fact]:
        spec = self.resource.spec
        yield Fact("Nodes", joined(*self.resource.status.nodes) or "none")
        yield Fact(
            "Ports", f"{spec.http_port} (HTTP), {spec.https_port} (HTTPS)" + (", also on IPv6" if spec.ipv6 else "")
        )
        if spec.trusted_proxies:
            yield Fact("Trusted proxies", joined(*spec.trusted_proxies))
        yield Fact("ACME", spec.acme.directory if spec.acme else "off")
        if spec.address is not None:
            yield Fact("Address", spec.address, Ref("address", spec.address))

    def explain(self, tx: Tx, _sources: Sources) -> Findings:
        if self.ready.reason == "NoHolder":
            return Findings([], (command("why", Ref("address", self.resource.spec.address or "")),))
        services = resources.children(tx, self.resource.uid)
        jobs = [job for service in services for job in resources.children(tx, service.uid)]
        rows = tuple(Presenter(job, tx.now).status_row() for job in jobs)
        unready = (command("why", job.ref) for job, row in zip(jobs, rows, strict=True) if row[1] != "True")
        return Findings([Section("children", "Proxies", rows)], tuple(unready)[:1])
