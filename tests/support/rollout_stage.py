"""Runs `next_batch` against rollout members whose states the test controls."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from rmctl.controllers.workloads.rollout.batches import (
    JobCrash,
    Policy,
    RolloutBatch,
    RolloutMember,
    State,
    Version,
    next_batch,
    promoted,
)
from rmctl.resources.kinds.rollout import RolloutProgress

DEFAULT_POLICY = Policy()


@dataclass
class RolloutStage:
    members: dict[str, RolloutMember]
    policy: Policy
    revisions: dict[str, int]
    """The current revision of each group."""
    now: float = 1000.0
    progress: RolloutProgress = field(default_factory=RolloutProgress)
    batch: RolloutBatch = field(default_factory=lambda: RolloutBatch(RolloutProgress()))

    @classmethod
    def of(cls, names: str, policy: Policy = DEFAULT_POLICY, state: State = "ready") -> RolloutStage:
        """`names` is a space-separated list of `[GROUP/]JOB`."""
        parts = (word.rpartition("/") for word in names.split())
        members = {name: RolloutMember(name, name, group, state, serving=state == "ready") for group, _, name in parts}
        return cls(members, policy, dict.fromkeys(sorted(member.group for member in members.values()), 1))

    @property
    def version(self) -> Version:
        return Version(str(self.revisions), {group: str(number) for group, number in self.revisions.items()})

    def change(self, *groups: str) -> RolloutStage:
        """Bump the version of these groups, or of all groups by default."""
        for group in groups or self.revisions:
            self.revisions[group] += 1
        for member in self.members.values():
            if not groups or member.group in groups:
                self.set(member.name, state="outdated", stuck="")
        return self

    def run(self) -> tuple[str, ...]:
        """Reconcile, mark the released jobs as unready, and return them."""
        self.batch = next_batch(list(self.members.values()), self.version, self.policy, self.progress, self.now)
        self.progress = RolloutProgress.model_validate_json(self.batch.progress.model_dump_json(by_alias=True))
        for name in self.batch.release:
            self.set(name, state="unready", serving=False)
        return self.batch.release

    def set(self, name: str, **fields: Any) -> RolloutStage:
        self.members[name] = replace(self.members[name], **fields)
        return self

    def ready(self, name: str) -> RolloutStage:
        return self.set(name, state=self._unless_outdated(name, "ready"), serving=True, ready_since=self.now)

    def down(self, name: str) -> RolloutStage:
        return self.set(name, state=self._unless_outdated(name, "unready"), serving=False)

    def crash(self, name: str) -> RolloutStage:
        earlier = self.members[name].failure
        return self.down(name).set(name, failure=JobCrash(1 if earlier is None else earlier.at + 1, "exit 1"))

    def promote(self) -> RolloutStage:
        self.progress = promoted(self.progress)
        return self

    def after(self, seconds: float) -> RolloutStage:
        self.now += seconds
        return self

    def _unless_outdated(self, name: str, state: State) -> State:
        return "outdated" if self.members[name].state == "outdated" else state
