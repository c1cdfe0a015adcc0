"""The state passed between the steps of a volume's reconcile, and the commands that they send to nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.controllers.fleet.volumes.lookup import Site
from rmctl.controllers.kinds.volume.view import VolumeView
from rmctl.controllers.providers.agent_commands import pull_request
from rmctl.controllers.runtime.builder import Builder
from rmctl.controllers.runtime.decision import Decision, ForgetEffects
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.image_pins import is_registry_tag
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Action, Copy, Operation, Volume, VolumeStatus
from rmctl.resources.model import updated
from rmctl.resources.records.copy_requests import CopyRequest, to_document
from rmctl.resources.records.effect import CANCELLED, PULL_REFUSED, Effect, EffectRecord
from rmctl.resources.records.effect_kinds import PULL_IMAGE
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


@dataclass(frozen=True, kw_only=True)
class VolumeDecisionBuilder(Builder[VolumeStatus]):
    """Accumulates the results of one volume reconcile."""

    volume: Volume
    view: VolumeView
    wanted: frozenset[str] = frozenset()
    """The keys of the effects that the steps still need. All others are cancelled."""
    waiting: str = ""
    """What the operation is waiting for."""

    def site(self, copy: Copy) -> Site:
        return self.view.sites[copy.node]

    def with_copy(self, copy: Copy, **fields: Any) -> VolumeDecisionBuilder:
        return changed(self, status=self.status.with_copy(updated(copy, **fields)))

    def without_copy(self, copy: Copy) -> VolumeDecisionBuilder:
        return self.with_status(copies=tuple(other for other in self.status.copies if other.id != copy.id))

    def find_ended(self, action: Action) -> Operation | None:
        """Return the operation of this kind that has ended in this reconcile."""
        before = self.volume.status.operation
        after = None if before is None or before.action != action else self.status.find_operation(before.id)
        return after if after is not None and after.ended_at is not None else None

    def noting(self, message: str, *, warning: bool = False) -> VolumeDecisionBuilder:
        return self.adding(events=(Event("VolumeUpdated", message, "Warning" if warning else "Normal"),))

    def send(
        self, step: str, copy: Copy, request: CopyRequest | Job
    ) -> tuple[VolumeDecisionBuilder, EffectRecord | None]:
        """Ask for a command, or for a job's image, and return the record once it has been applied or rejected."""
        return self.send_to(copy.node, f"{copy.id}/{step}", request)

    def send_to(
        self, node: str, key: str, request: CopyRequest | Job, *, is_awaited: bool = True
    ) -> tuple[VolumeDecisionBuilder, EffectRecord | None]:
        """Like `send`, with a `key` of the form SUBJECT/STEP. The progress of an awaited command is reported.

        Effects are not ordered, so the command is recorded only after all others for its subject have ended.
        """
        subject, records = key.partition("/")[0], self.view.effects
        record = records.get(key)
        if record is not None and (record.cancelled or record.code == CANCELLED):
            return self, None
        progress = record.error if record is not None and is_awaited else None
        builder = changed(self, wanted=self.wanted | {key}, waiting=self.waiting or progress or "")
        if record is not None:
            has_ended = record.final or record.code == PULL_REFUSED
            return (changed(builder, waiting=self.waiting), record) if has_ended else (builder, None)
        open_keys = [*(other.key for other in records.values() if not other.final), *(new.key for new in self.effects)]
        if any(name.startswith(f"{subject}/") for name in open_keys):
            return builder, None
        kind, body = (
            (PULL_IMAGE, pull_request(request, _restart_digest(request)))
            if isinstance(request, Job)
            else (type(request).__name__, to_document(request))
        )
        return builder.adding(effects=(Effect(kind, key, "agents", body, node),)), None

    def decision(self) -> Decision:
        """Cancel the commands that are no longer wanted, and forget those that have ended, so that keys can recur."""
        unwanted = [record for key, record in self.view.effects.items() if key not in self.wanted]
        ended = tuple(record for record in unwanted if record.final)
        cancel = [record.key for record in unwanted if not (record.final or record.cancelled)]
        builder = self.adding(changes=(ForgetEffects(ended),) if ended else (), cancel=cancel)
        has_moved_on = ended or cancel or self.status.copies != self.volume.status.copies
        return Builder.decision(builder.requeue_at(self.now if has_moved_on else None))


def _restart_digest(job: Job) -> str | None:
    """Return the digest that the job will restart with. A new spec or a cron job's next run resolves the tag again."""
    is_same_run = job.spec.schedule is None and job.status.run_fingerprint == run_fingerprint(job.spec)
    return job.status.image_digest if is_same_run and is_registry_tag(job.spec.image or "") else None
