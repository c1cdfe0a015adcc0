"""Rejects a spec that refers to a blob that has not been uploaded to its project."""

from __future__ import annotations

from rmctl.controllers.admission.checks import Lookups
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import GivenWork
from rmctl.resources.names import Ref
from rmctl.resources.records.blobs import short_digest
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError

UPLOAD_HINT = "use `from` instead, so that `rmctl apply` uploads it"


def missing_blobs(ref: Ref, spec: Spec | GivenWork, lookups: Lookups) -> list[FieldError]:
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
        if source.blob is not None and not lookups.blob(ref.project, source.blob)
    ]
