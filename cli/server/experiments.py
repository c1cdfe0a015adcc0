"""Applies the experimental features and node services that are configured in the settings."""

from __future__ import annotations

from functools import partial

import structlog

from rmctl.api.http.operations import batch
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.cli.server.settings import ListedService, ServerSettings
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.resources.canonical_json import Document
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

MANAGER = "settings"
"""The field manager for resources defined in the settings."""
log = structlog.get_logger("rmctl.server")


def prepare(tx: Tx, settings: ServerSettings) -> None:
    """Record which experiments are enabled, and apply the node services listed in the settings.

    A service with a dangling reference is skipped with a warning, since fixing it requires a running server.
    """
    meta.put(tx, EXPERIMENTS, [NODE_SERVICES] if settings.experimental.node_services else [])
    for service in settings.node_services:
        try:
            tx.attempt(partial(_apply, document=_document(service)))
        except Problem as problem:
            log.warning("skipping a node service from the settings", name=service.name, error=problem.message)


def _apply(tx: Tx, document: Document) -> None:
    batch.apply(tx, batch.read_submissions([document]), WriteOptions(MANAGER, force=True))


def _document(service: ListedService) -> Document:
    spec = service.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude={"name"})
    return {"apiVersion": "rmctl/v1", "kind": "node-service", "metadata": {"name": service.name}, "spec": spec}
