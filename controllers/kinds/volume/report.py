"""Sets a volume's state and conditions, and whether its users may run."""

from __future__ import annotations

from rmctl.controllers.fleet.volumes import adoption
from rmctl.controllers.fleet.volumes.image_volumes import is_holding
from rmctl.controllers.fleet.volumes.lookup import describe_doubt
from rmctl.controllers.kinds.volume import backup_report, drill
from rmctl.controllers.kinds.volume.automatic_restore import find_awaited_volume, restores_itself
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.controllers.messages import node_lost_command
from rmctl.resources import deletion
from rmctl.resources.commands import Name, quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.volume import ABORTED, Copy, Operation, VolumeState
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.reasons import meaning_of
from rmctl.resources.records.messages import counted

HOLDING_PHASES = ("stopping", "copying", "copied")
NOTICE_SECONDS = 86_400.0
"""How long the loss caused by an automatic restore is reported."""
ACTIVITIES = {
    "backup": "is being backed up",
    "restore": "is being restored",
    "verify": "is having a backup verified",
    "import": "is being imported",
    "reset": "is being reset",
    "adopt": "is adopting a copy",
    "move": "is moving",
}
UNMOUNTED_RECHECK_SECONDS = 60.0
"""A bundle enqueues only the volumes that it has."""


def hold_users(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    operation = builder.status.operation
    if operation is not None and operation.phase in HOLDING_PHASES:
        return builder.with_status(hold=_activity(operation))
    return builder.with_status(hold=_unclaimed(builder) if builder.status.unclaimed else "")


def report(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    status, operation = builder.status, builder.status.operation
    jobs = (job for job in builder.view.users if not builder.volume.image_job or is_holding(builder.volume, job))
    users = tuple(job_display_name(job.name) for job in jobs)
    state, message = _state(builder)
    is_ready = not meaning_of("volume", state).lacks_data
    if operation is not None:
        state = state if operation.action in ("backup", "verify") or operation.switched_at else "Filling"
        message = _activity(operation) + (builder.waiting and f": {builder.waiting}")
        if operation.action == "backup" and (wait := backup_report.describe_wait(builder)):
            message = f"is waiting to be backed up: {wait}"
    elif is_ready and (wait := backup_report.describe_wait(builder)):
        message += f"; its backup is waiting: {wait}"
    elif is_ready and (first := backup_report.describe_first_backup(builder)):
        message += f"; {first}"
    if is_ready and operation is None and status.catch_up is not None and status.catch_up.unknown is not None:
        message += _doubt(builder)
    if is_ready and operation is None:
        message += "".join(_describe_late_copy(builder, copy) for copy in status.copies if copy.turned_up_late)
    if is_ready and (wait := drill.describe_wait(builder)):
        message += f"; its restore drill cannot run: {wait}"
    ready = condition("Ready", is_ready, state, message)
    if is_ready and (problem := drill.find_problem(builder)) is not None:
        ready = condition("Ready", False, problem[0], f"{message}; {problem[1]}")
    if is_ready and (failure := backup_report.describe_failure(builder)):
        ready = condition("Ready", False, "BackupFailed", f"{message}; {failure}")
    if state == "New" and builder.volume.spec.backup is not None and not builder.view.users:
        builder = builder.requeue_at(builder.now + UNMOUNTED_RECHECK_SECONDS)
        if mismatch := _describe_unmounted_policy(builder):
            ready = condition("Ready", False, "NotMounted", mismatch)
    if state == "New" and (failure := _describe_failed_restore(builder)):
        ready = condition("Ready", False, "RestoreFailed", failure)
    if builder.volume.deleting and status.copies:
        ready = condition("Ready", False, "Deleting", deletion.progress(_removal(builder, status.copies[0])))
    ready = ready.because_of(_find_lost_node(builder))
    stalled = condition("Stalled", True, state, message) if _needs_operator(builder, state) else _stalled(builder)
    builder = builder.with_status(state=state, users=users, conditions=(ready, *filter(None, [stalled])))
    return _report_loss(backup_report.report_age(builder))


def _describe_late_copy(builder: VolumeDecisionBuilder, copy: Copy) -> str:
    adopt = quoted("volume adopt", Name(builder.volume.ref), "--copy", copy.id)
    return f"; a retired copy on {copy.node} was in use before the server was restored, and {adopt} switches to it"


def _describe_unmounted_policy(builder: VolumeDecisionBuilder) -> str | None:
    """A policy under a mistaken name would look healthy, and back up nothing."""
    volume, bundle = builder.volume, builder.view.bundle
    if bundle is None or volume.name.count(".") != 2:
        return None
    name = volume.name.rpartition(".")[2]
    if any(each.name == name and each.use is None for each in bundle.spec.volumes):
        return None
    problem = f'backs up nothing, because {bundle.ref} has no bundle volume "{name}" of its own'
    return f"{problem}; give the policy the name that {quoted('get volumes')} shows"


def _describe_failed_restore(builder: VolumeDecisionBuilder) -> str | None:
    """Return why a volume that was to be restored has no data, or None."""
    last = next((past for past in builder.status.finished if past.action != "verify"), None)
    if builder.status.current is not None or last is None or last.action != "restore" or last.error in ("", ABORTED):
        return None
    return f"will start empty, because its restore failed: {last.error}; restore it before a job mounts it"


def _find_lost_node(builder: VolumeDecisionBuilder) -> Ref | None:
    copy = builder.status.current
    site = None if copy is None else builder.site(copy)
    return Ref("node", site.name) if site is not None and site.exists and site.is_lost else None


def _state(builder: VolumeDecisionBuilder) -> tuple[VolumeState, str]:
    status, current = builder.status, builder.status.current
    if status.unclaimed:
        return "Unclaimed", _unclaimed(builder)
    if current is not None and builder.volume.image_job:
        return _state_of_image_volume(builder, current)
    if current is not None and (loss := _loss(builder, current)):
        if status.incomplete_backup is not None and builder.volume.spec.restore_after_seconds is not None:
            loss += "; restoreAfterSeconds is waiting, because the newest backup is incomplete"
        elif (other := find_awaited_volume(builder)) is not None:
            loss += f"; restoreAfterSeconds is waiting, because its jobs also need {other.ref}"
        if (node := builder.view.stale_node) is not None:
            loss += f"; but first wait for {node}, which has yet to report to the restored server, and may have a copy"
        return "Lost", loss + _doubt(builder)
    if current is None and status.is_mounted_file:
        return "New", "holds no changes; its job starts with the file's source"
    if current is None or not current.created:
        is_placed = any(job.status.node for job in builder.view.users)
        can_adopt = not is_placed and any(copy.state == "retired" for copy in status.copies)
        adopt = (
            f"; {quoted('volume adopt', Name(builder.volume.ref))} brings back its retired data" if can_adopt else ""
        )
        return "New", f"will start empty{adopt}" if current is None else f"is being created on {current.node}"
    if users := builder.view.users:
        return "InUse", f"is on {current.node}, for {counted(len(users), 'job')}"
    return "Unused", f"is on {current.node}, and no job names it"


def _state_of_image_volume(builder: VolumeDecisionBuilder, copy: Copy) -> tuple[VolumeState, str]:
    if builder.site(copy).is_lost:
        return "Lost", f"is on {copy.node}, which is lost; on another node, its job starts without this data"
    if builder.view.users:
        return "InUse", f"is on {copy.node}, for {builder.view.users[0].ref}"
    return "Unused", f"is on {copy.node}, and its job does not exist"


def _loss(builder: VolumeDecisionBuilder, copy: Copy) -> str:
    site = builder.site(copy)
    if not site.has_lost(copy, builder.view.report_of(copy)):
        return ""
    remedy = _remedy(builder)
    if (same := adoption.find_rejoined(builder.status)) is not None and not builder.site(same).is_lost:
        adopt = quoted("volume adopt", Name(builder.volume.ref), "--copy", same.id)
        remedy = f"{adopt} to use the same copy on {same.node}"
    elif any(other.state == "retired" and builder.site(other).connected for other in builder.status.copies):
        remedy += f", or {quoted('volume adopt', Name(builder.volume.ref), '--copy', 'ID')} to use a retired copy"
    if not site.is_lost:
        return f"is missing from the container engine on {site.name}: {_advise(builder, f'run {remedy}')}"
    if not site.exists:
        return f"was on {site.name}, which no longer exists: run {remedy}"
    first = "" if site.abandoned else f"{node_lost_command(site.name)}, then "
    return f"is on {site.name}, which is lost: wait for it to return, or run {first}{remedy}"


def _remedy(builder: VolumeDecisionBuilder) -> str:
    backup, ref = builder.status.last_backup, Name(builder.volume.ref)
    reset = f"{quoted('volume reset', ref)} to start empty"
    policy, catch_up = builder.volume.spec.backup, builder.status.catch_up
    if policy is None:
        return reset
    unknown = None if catch_up is None else catch_up.unknown
    backup = unknown if builder.status.doubts_last_backup else backup
    if (incomplete := builder.status.incomplete_backup) is not None and not builder.status.doubts_last_backup:
        choices = [
            f"{quoted('volume restore', ref, '--from', each.id[:8])} for the {state} backup of {rfc3339(int(each.at))}"
            for state, each in (("good", backup), ("incomplete", incomplete))
            if each is not None and each.kind != "dump"
        ]
        return f"{', '.join(choices)}, or {reset}"
    if backup is None:
        verb = "volume export" if policy.dump is not None and not policy.dump.tar else "volume restore"
        return f"{quoted('volume history', ref)} to find a backup for {quoted(verb, ref, '--from', 'ID')}, or {reset}"
    since = f" of {rfc3339(int(backup.at))}"
    if backup.kind == "dump":
        return f"{reset}, and load the dump{since} that {quoted('volume export', ref, '--from', backup.id[:8])} prints"
    newest = () if catch_up is None else (catch_up.latest or {}).values()
    is_ambiguous = unknown is not None or any(each.id != backup.id and each.at >= backup.at for each in newest)
    choice = ("--from", backup.id[:8]) if is_ambiguous else ()
    return f"{quoted('volume restore', ref, *choice)} for the backup{since}, or {reset}"


def _doubt(builder: VolumeDecisionBuilder) -> str:
    doubt = describe_doubt(builder.status)
    return "" if doubt is None else f"; {doubt}"


def _unclaimed(builder: VolumeDecisionBuilder) -> str:
    ref, current = Name(builder.volume.ref), builder.status.current
    is_lost = current is not None and builder.site(current).has_lost(current, builder.view.report_of(current))
    choice = adoption.choose(builder.status, is_current_lost=is_lost)
    if isinstance(choice, adoption.Undecided):
        choose = f"choose one with {quoted('volume adopt', ref, '--copy', 'ID')}"
        if builder.volume.spec.backup is not None and all(copy.was_retired for copy in builder.status.unclaimed):
            choose = f"if that node is gone, run {_remedy(builder)}, or {choose}{_doubt(builder)}"
        return f"{choice.problem}; {_advise(builder, choose)}"
    assert choice is not None
    if choice.state != "unclaimed":
        unknown = builder.status.unclaimed[-1]
        keep = f"run {quoted('volume adopt', ref)} to go on with the copy on {choice.node}"
        return f"has a retired copy on {unknown.node} that this server does not know: {_advise(builder, keep)}"
    use = f"run {quoted('volume adopt', ref)} to use it"
    return f"has a copy on {choice.node} that this server does not know: {_advise(builder, use)}"


def _advise(builder: VolumeDecisionBuilder, remedy: str) -> str:
    """Return a remedy that replaces the volume's data or, while that would be refused, what has to happen first."""
    operation, current = builder.status.without_optional_backup().operation, builder.status.current
    if operation is not None:
        return f"its {operation.action} has to finish first"
    if current is None or not (site := builder.site(current)).is_unheard:
        return remedy
    if site.is_lost:
        return f"wait for {site.name} to return, or run {node_lost_command(site.name)}, then {remedy}"
    return f"{site.name} has to reconnect first"


def _activity(operation: Operation) -> str:
    if operation.node is None:
        return ACTIVITIES[operation.action]
    preposition = "to" if operation.action == "move" else "on"
    return f"{ACTIVITIES[operation.action]} {preposition} {operation.node}"


def _removal(builder: VolumeDecisionBuilder, copy: Copy) -> str:
    site = builder.site(copy)
    if not site.connected:
        return f"waiting for {copy.node} to return, or to be deleted"
    return builder.waiting or f"removing its copy from {copy.node}"


def _needs_operator(builder: VolumeDecisionBuilder, state: VolumeState) -> bool:
    """Return True if the data is unavailable, and neither an operation nor the return of its node will change that."""
    status = builder.status
    if status.operation is not None or builder.volume.deleting:
        return False
    if state != "Lost" or status.current is None:
        return state == "Unclaimed"
    site = builder.site(status.current)
    if not site.is_lost:
        return True
    last_restore = next((past for past in status.finished if past.action == "restore"), None)
    will_restore = restores_itself(builder) and not (last_restore is not None and last_restore.error)
    # Scoped data is left behind on such a node, and its jobs start without it.
    return builder.volume.is_persistent and (site.abandoned or not site.exists) and not will_restore


def _stalled(builder: VolumeDecisionBuilder) -> Condition | None:
    """Report a move whose users did not come up, until they do."""
    last = next((past for past in builder.status.finished if past.switched_at is not None), None)
    is_down = any(job.spec.active and job.status.phase not in ("running", "completed") for job in builder.view.users)
    if last is None or last.action != "move" or not last.error or not is_down:
        return None
    adopt = _advise(builder, f"run {quoted('volume adopt', Name(builder.volume.ref))}")
    return condition("Stalled", True, "NotReady", f"its move failed: {last.error}. To go back, {adopt}")


def _report_loss(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    for past in builder.status.finished:
        until = (past.switched_at or 0) + NOTICE_SECONDS
        if past.automatic and past.action == "restore" and past.backup is not None and builder.now < until:
            message = (
                f"was restored automatically on {past.node}; writes since {rfc3339(int(past.backup.at))} are missing"
            )
            lost = condition("WritesLost", True, "Restored", message)
            return builder.with_status(conditions=(*builder.status.conditions, lost)).requeue_at(until)
    return builder
