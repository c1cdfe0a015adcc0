"""Reads everything that a pull request's next step depends on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rmctl.controllers.definitions.shipped.pulls.connection import Connection
from rmctl.controllers.definitions.shipped.pulls.models import PullRequestSpec
from rmctl.controllers.definitions.shipped.pulls.policy import RepositorySpec, matches_check
from rmctl.controllers.providers.forge import Branch, Check, CheckResults, CheckState, Pull, Push, Retargeting, Review

OWN_STATUS = "rmctl"
"""The commit status in which rmctl reports. It never counts as a check."""


@dataclass(frozen=True)
class Facts:
    now: float
    spec: PullRequestSpec
    policy: RepositorySpec
    account: str
    """rmctl's own account."""
    pull: Pull
    base: Branch
    results: CheckResults
    pushes: Sequence[Push] = ()
    reviews: Sequence[Review] = ()
    retargetings: Sequence[Retargeting] = ()
    is_behind: bool | None = None
    """Unknown until the pull request has the turn."""

    @property
    def required_checks(self) -> list[Check]:
        names = required_names(self.policy, self.base)
        return [check for check in self.results.checks if check.name != OWN_STATUS and matches_check(names, check.name)]

    @property
    def missing_checks(self) -> list[str]:
        checks = self.required_checks
        names = required_names(self.policy, self.base)
        return [name for name in names if not any(matches_check([name], check.name) for check in checks)]

    def checks_that_are(self, state: CheckState) -> list[Check]:
        return [check for check in self.required_checks if check.state == state]


async def observe(connection: Connection, spec: PullRequestSpec, policy: RepositorySpec, now: float) -> Facts:
    forge = connection.forge
    pull = await forge.pull(spec.number)
    base = await forge.branch(policy.base)
    if pull.state != "open":
        return Facts(now, spec, policy, connection.account, pull, base, CheckResults(()))
    needs_pushes = not pull.is_fork and (pull.author in policy.trusted or policy.repairs)
    return Facts(
        now,
        spec,
        policy,
        connection.account,
        pull,
        base,
        results=await forge.checks(pull.head),
        is_behind=None if spec.hold else await forge.is_behind(pull.head, base.head),
        pushes=await forge.pushes(pull) if needs_pushes else (),
        # These come last, because a merge request can pin the head, but neither the reviews nor the base.
        reviews=await forge.reviews(pull.number),
        retargetings=await forge.retargetings(pull.number),
    )


def required_names(policy: RepositorySpec, base: Branch) -> list[str]:
    return sorted({*policy.require_checks, *base.required_checks} - {OWN_STATUS})
