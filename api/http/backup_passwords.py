"""Keeps the password that opens a volume's backups when its secret gets a new one.

A repository keeps its password until a backup changes it, so it has the one that the secret held during that backup.
"""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.api.http.problems import conflict
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref
from rmctl.resources.records.messages import abridged
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.transaction import Tx

PASSWORD, OLD_PASSWORD = "password", "oldPassword"
MAX_NAMED_VOLUMES = 3
Digests = set[str | None]
"""The passwords that a repository may have. None stands for one from before the secret's history."""


def read_possible(tx: Tx, secret: Ref) -> dict[Ref | str, Digests]:
    """Return the possible passwords of each repository of this secret, by its volume, or by URL if it has none left."""
    history = secrets.get_history(tx, secret.project, secret.name, PASSWORD)
    first_set_at = history.changes[0][0] if history.changes else 0.0  # a new server finds backups from before that
    recorded = {
        url: history.digests_between(max(period.since, first_set_at), period.until)
        for url, period in secrets.list_password_periods(tx, secret.project, secret.name).items()
    }
    possible: dict[Ref | str, Digests] = {}
    for volume in resources.list_all(tx, "volume", secret.project):
        if isinstance(volume, Volume) and volume.spec.backup is not None and volume.spec.backup.secret == secret.name:
            possible[volume.ref] = _list_possible(volume, history, recorded.pop(volume.repository or "", None), tx.now)
    # No backup will change these repositories, so a password that has been deleted must not block later changes.
    kept = {history.current, secrets.find_digest(tx, secret.project, secret.name, OLD_PASSWORD)} - {None}
    for url, digests in recorded.items():
        possible[url] = digests & kept
    return possible


def _list_possible(volume: Volume, history: secrets.History, recorded: Digests | None, now: float) -> Digests:
    """A backup changes the password first, so one that has failed or is still running may have changed it too."""
    status = volume.status
    attempts: Digests = set()
    for operation in status.list_backup_attempts(volume.repository):
        attempts |= history.digests_between(operation.started_at, operation.ended_at or now)
        if operation.phase == "done":
            return attempts
    if recorded is not None:
        return attempts | recorded
    if status.last_backup is None:
        return set()
    return attempts | history.digests_between(status.last_backup.at, status.last_backup.at)


def list_awaiting_change(tx: Tx, secret: Ref) -> list[Ref]:
    """Return the volumes whose backups may open only with `oldPassword`."""
    current = secrets.find_digest(tx, secret.project, secret.name, PASSWORD)
    behind = (user for user, digests in read_possible(tx, secret).items() if digests - {current})
    return [user for user in behind if isinstance(user, Ref)]


def with_old_password(
    secret: Ref, values: Mapping[str, str], possible: Mapping[Ref | str, Digests], files: SecretFiles
) -> Mapping[str, str]:
    """Add `oldPassword` to the values, if they replace a password that a repository may have.

    Raises a conflict if the repositories may have two other passwords, since only one can be kept.
    """
    stored = files.values(secret.project, secret.name)
    new, current, old = values.get(PASSWORD), stored.get(PASSWORD), stored.get(OLD_PASSWORD)
    if not possible or OLD_PASSWORD in values or current is None or new in (None, current):
        return values
    keeping_current = {**values, OLD_PASSWORD: current}
    if old is None or old in (current, new):
        return keeping_current
    behind = [volume for volume, digests in possible.items() if digests - {*files.digest(secret.project, current)}]
    if not behind:
        return keeping_current
    if all(digests <= {*files.digest(secret.project, old)} for digests in possible.values()):
        return values
    volumes = abridged(list(map(str, behind)), MAX_NAMED_VOLUMES)
    if isinstance(behind[0], Ref):
        remedy = f"run {quoted('volume backup', behind[0])} first"
    else:
        give_up = quoted("secret delete", secret.name, OLD_PASSWORD)
        remedy = f"no volume uses that repository any more; if its backups are not needed, run {give_up} first"
    raise conflict(
        secret,
        f"the last change of its password is unfinished for {volumes}, and a third one could lock out backups",
        hint=f"{remedy}, or set both password and oldPassword with --from-env-file",
    )
