"""Relates version records to a resource's generations, for `history`, `undo`, `why` and the undo guards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rmctl.controllers.workloads.rollout.spec_fields import ALWAYS_KEPT_FIELDS, changed_fields
from rmctl.controllers.workloads.rollout.version_records import describe_failure, source_of
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.template import Template
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.store import referrers, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs.generations import Generation


@dataclass(frozen=True)
class VersionHistory:
    """The records of a bundle or node service, or those of a template's users."""

    resource: AnyResource
    records: Sequence[VersionRecord]

    @classmethod
    def read(cls, tx: Tx, resource: AnyResource) -> VersionHistory:
        users: list[AnyResource | None] = [resource]
        if isinstance(resource, Template):
            users = [resources.find(tx, ref) for ref in referrers.find(tx, resource.ref)]
        owners = (user for user in users if isinstance(user, Bundle | NodeService))
        return cls(resource, [record for owner in owners for record in owner.status.versions or ()])

    def list_records(self, generation: int) -> list[VersionRecord]:
        source = source_of(self.resource.ref)
        return [record for record in self.records if generation in record.generations.get(source, ())]

    def list_failed(self, generation: int) -> list[VersionRecord]:
        return [record for record in self.list_records(generation) if record.is_marked]

    def find_failure(self, generation: int) -> str | None:
        return next(map(describe_failure, self.list_failed(generation)), None)

    def find_new_probe_failure(self, generation: int) -> str | None:
        """Return why a probe that this very generation has changed fails on a running instance."""
        source = source_of(self.resource.ref)
        deployed = (record for record in self.records if record.deployed_by.get(source) == generation)
        return next((f"{record.entry}: {record.probe_failure}" for record in deployed if record.probe_failing), None)

    def find_missing_verdict(self, generation: int) -> str | None:
        """Return why the requests were not judged when this very generation deployed a version."""
        source = source_of(self.resource.ref)
        deployed = (record for record in self.records if record.deployed_by.get(source) == generation)
        return next((f"{record.entry}: {record.unjudged}" for record in deployed if record.unjudged), None)

    def history_fields(self, generation: int) -> dict[str, str]:
        fields = {"failure": self.find_failure(generation), "unjudged": self.find_missing_verdict(generation)}
        return {name: text for name, text in fields.items() if text is not None}

    def list_obstacles(self, target: Generation) -> list[VersionRecord]:
        """Return the failed versions for which an undo skips `target`.

        An entry that has been failing all along must not turn the undo of another entry's change into a longer one.
        """
        if not (failed := self.list_failed(target.number)):
            return []
        entries = {field.entry for field in changed_fields(target.document, self.resource.document) if field.entry}
        return [record for record in failed if not record.current or not entries - {record.entry}]

    def find_fallback(
        self, history: Sequence[Generation], skipped: int, avoided: Sequence[VersionRecord]
    ) -> Generation | None:
        """Return the newest generation before `skipped` that became ready, was not undone, and lacks these versions."""
        for generation in history:
            if generation.number >= skipped or generation.ready_at is None or generation.undone_at is not None:
                continue
            fields = {field.name for field in changed_fields(generation.document, self.resource.document)}
            is_marked = any(record in avoided or not record.current for record in self.list_failed(generation.number))
            if fields - ALWAYS_KEPT_FIELDS and not is_marked:
                return generation
        return None


def warn_of_failing_probes(_tx: Tx, live: Bundle | NodeService | Job, written: Bundle | NodeService | Job) -> list[str]:
    """Warn if the write is a plain restart, which gives the jobs a probe that is known to fail."""
    is_restart = written.spec.restarted_at not in (None, live.spec.restarted_at)
    if not is_restart or changed_fields(live.document, written.document):
        return []
    if isinstance(live, Job):
        trial = live.status.probe_trial
        failures = [trial.message] if live.spec.active and trial is not None and trial.state == "failed" else []
    else:
        records = (record for record in live.status.versions or () if record.current and record.probe_failure)
        failures = [f"{record.entry}: {record.probe_failure}" for record in records]
    return [f"{failure}. A restarted job gets that probe, and may be down until you correct it" for failure in failures]
