"""The jobs of a bundle as they should be stored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from rmctl.controllers.expansion import INSTANCE_FINALIZER, Expected, expand
from rmctl.controllers.runtime.decision import Apply, Delete
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref

VERBS = ("active",)
"""Set by `rmctl start` and `rmctl stop`; the bundle does not change it."""
MOST_REMEMBERED = 1024
"""The expansions of at most so many bundles are cached; the oldest is dropped first."""


def wanted_document(bundle: Bundle, document: Document, job: Job | None, *, broken: bool) -> Document:
    """The spec that a job should have. If both the bundle and the job were restarted, the later restart counts.

    Jobs by the clock keep to their times: neither a restart of the bundle nor a broken one concerns them.
    """
    own = None if job is None else job.spec.restarted_at
    restarted = own if "schedule" in document else latest((own, bundle.spec.restarted_at))
    return _completed(bundle, document, restarted, broken=broken)


def held_document(bundle: Bundle, job: Job, *, broken: bool) -> Document:
    """The present spec of a job, which a rollout does not change yet."""
    return _completed(bundle, job.document, job.spec.restarted_at, broken=broken)


def _completed(bundle: Bundle, document: Document, restarted: float | None, *, broken: bool) -> Document:
    return {
        **without(document, *VERBS, "restartedAt", "placingStopped", "historyGeneration"),
        "historyGeneration": bundle.generation,
        **({} if restarted is None else {"restartedAt": rfc3339(restarted)}),
        **({"placingStopped": True} if broken and "schedule" not in document else {}),
    }


def changes(
    bundle: Bundle,
    expected: Iterable[Expected],
    documents: Mapping[str, Document],
    jobs: Mapping[str, Job],
) -> tuple[Apply | Delete, ...]:
    """The jobs to create, update and delete."""
    made: list[Apply | Delete] = []
    names = set()
    for one in expected:
        name = one.key.wire
        names.add(name)
        job, document = jobs.get(name), documents[name]
        if job is not None and (job.deleting or _same(job, document, one.labels)):
            continue
        ref = Ref("job", name, bundle.project)
        made.append(Apply(ref, document, labels=one.labels, finalizers=(INSTANCE_FINALIZER,)))
    made += [Delete(job.ref) for name, job in jobs.items() if name not in names and not job.deleting]
    return tuple(made)


def texts_of(children: Iterable[Apply | Delete], expected: Iterable[Expected]) -> Mapping[str, str]:
    """The texts of the files of jobs that are written now, by digest. Those of a held spec are stored already."""
    known = {digest: text for one in expected for digest, text in one.texts.items()}
    files = (file for child in children if isinstance(child, Apply) for file in child.spec.get("files", {}).values())
    named = dict.fromkeys(file["digest"] for file in files if "digest" in file)
    return {digest: known[digest] for digest in named if digest in known}


def _same(job: Job, document: Document, labels: Mapping[str, str]) -> bool:
    return without(job.document, *VERBS) == document and labels.items() <= job.labels.items()


class _Known(NamedTuple):
    document: Document
    templates: Mapping[str, TemplateSpec]
    expected: tuple[Expected, ...]


class ExpansionCache:
    """Keeps the expansions of bundles until the bundle or a template changes. Thread-safe."""

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}

    def expanded(self, bundle: Bundle, templates: Mapping[str, TemplateSpec]) -> tuple[Expected, ...]:
        """Raises Invalid, as `expand` does."""
        known = self._known.get(bundle.uid)
        if known is not None and known.document == bundle.document and known.templates == templates:
            return known.expected
        made = expand(bundle.name, bundle.spec, templates)
        self._known[bundle.uid] = _Known(bundle.document, templates, made)
        if len(self._known) > MOST_REMEMBERED:
            self._known.pop(next(iter(self._known)), None)
        return made
