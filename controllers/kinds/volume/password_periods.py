"""Records when a repository got its password, because the repository outlives the volume and its policy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import PasswordPeriod
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class RecordPeriod:
    secret: str
    url: str
    period: PasswordPeriod

    def apply(self, tx: Tx, owner: Any, /) -> None:
        secrets.put_password_period(tx, owner.project, self.secret, self.url, self.period)


def record(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """The period only moves forward, since restoring an older backup leaves the password as it is."""
    policy, url, status = builder.volume.spec.backup, builder.volume.repository, builder.status
    if policy is None or url is None:
        return builder
    known = builder.view.password_periods.get(url)
    backups = status.list_backup_attempts(url)
    successes = [operation.started_at for operation in backups if operation.phase == "done"]
    if status.last_backup is not None:
        successes.append(status.last_backup.at)
    if known is not None:
        successes.append(known.since)
    if not successes:
        return builder
    attempts = [operation.ended_at or operation.started_at for operation in backups]
    period = PasswordPeriod(max(successes), max(*successes, *attempts, 0.0 if known is None else known.until))
    if period == known:
        return builder
    return builder.adding(changes=(RecordPeriod(policy.secret, url, period),))
