"""Converts resources to and from their wire format, the Kubernetes API envelope."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import instant, rfc3339
from rmctl.resources.labels import BUNDLE_LABEL, EDGE_LABEL, OWNER_KIND_LABEL, OWNER_NAME_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.resource import METADATA_ANNOTATIONS, ManagedResource, Spec, Status

API_VERSION = "rmctl/v1"
OWNER_LABELS = {"route": BUNDLE_LABEL, "node-service": EDGE_LABEL}
R = TypeVar("R", bound=ManagedResource[Any, Any])


def to_wire(resource: ManagedResource[Any, Any]) -> Document:
    """Serialize a resource, with its spec as applied (without defaults). Specs and statuses never contain secrets."""
    return {
        "apiVersion": API_VERSION,
        "kind": resource.ref.kind,
        "metadata": metadata_of(resource),
        "spec": resource.document,
        "status": status_document(resource.status),
    }


def from_wire(document: Document, type_: type[R], spec: Spec, status: Status) -> R:
    """The inverse of `to_wire`. The caller must already have validated the spec and status."""
    metadata = document["metadata"]
    stored = {key: metadata[field] for key, field in METADATA_ANNOTATIONS.items() if field in metadata}
    deleted_at = metadata.get("deletionTimestamp")
    return type_(
        ref=Ref(document["kind"], metadata["name"], metadata.get("namespace", "")),
        uid=metadata.get("uid", ""),
        generation=metadata.get("generation", 0),
        resource_version=int(metadata.get("resourceVersion", 0)),
        spec=spec,
        status=status,
        document=document.get("spec", {}),
        labels=metadata.get("labels", {}),
        annotations={**metadata.get("annotations", {}), **stored},
        finalizers=tuple(metadata.get("finalizers", ())),
        owner=next((owner["uid"] for owner in metadata.get("ownerReferences", ())), None),
        created_at=instant(metadata.get("creationTimestamp", 0)),
        deletion_timestamp=None if deleted_at is None else instant(deleted_at),
    )


def metadata_of(resource: ManagedResource[Any, Any]) -> Document:
    kind, name, project = resource.ref
    metadata: Document = {
        "name": name,
        "uid": resource.uid,
        "resourceVersion": str(resource.resource_version),
        "generation": resource.generation,
        "creationTimestamp": rfc3339(float(int(resource.created_at))),
    }
    if project:
        metadata["namespace"] = project
    if resource.labels:
        metadata["labels"] = dict(resource.labels)
    if resource.annotations:
        metadata |= annotation_fields(resource.annotations)
    if resource.finalizers:
        metadata["finalizers"] = list(resource.finalizers)
    if resource.deletion_timestamp is not None:
        metadata["deletionTimestamp"] = rfc3339(float(int(resource.deletion_timestamp)))
    if resource.owner:
        metadata["ownerReferences"] = [owner_reference(kind, name, resource.labels, resource.owner)]
    return metadata


def annotation_fields(stored: Mapping[str, str]) -> Document:
    """Return the `metadata` fields that a resource's stored annotations stand for."""
    others = dict(stored)
    fields: Document = {field: others.pop(key) for key, field in METADATA_ANNOTATIONS.items() if key in others}
    return {**fields, "annotations": others} if others else fields


def owner_reference(kind: str, name: str, labels: Mapping[str, str], owner: str) -> Document:
    """Build an owner reference from the owned resource and the owner's uid.

    A job's name starts with its bundle's name. Any other resource has its owner's name in a label.
    """
    label = OWNER_LABELS.get(kind, OWNER_NAME_LABEL)
    return {
        "apiVersion": API_VERSION,
        "kind": "edge" if label == EDGE_LABEL else labels.get(OWNER_KIND_LABEL, "bundle"),
        "name": labels.get(label) or name.partition(".")[0],
        "uid": owner,
        "controller": True,
    }


def status_document(status: Status) -> Document:
    """Serialize a status to camelCase JSON, omitting nulls."""
    return status.model_dump(mode="json", by_alias=True, exclude_none=True)
