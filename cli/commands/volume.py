"""`rmctl volume`: backs up, restores, exports, imports and adopts the data in volumes."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Annotated

import typer

from rmctl.cli.client import paths, volumes
from rmctl.cli.client.copying import read_output
from rmctl.cli.client.deleting import CONFLICT
from rmctl.cli.client.fetching import fetch, fetch_all, fetch_jobs, find
from rmctl.cli.client.kinds import BUNDLE, NODE, VOLUME
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target, volume_target
from rmctl.cli.client.transport.stream import ClientStream, open_stream
from rmctl.cli.commands.options import Yes
from rmctl.cli.errors import ApiStatusError, CliError, SeveralErrors, Stalled, UsageError
from rmctl.cli.output.formats import emit
from rmctl.cli.output.progress import LiveProgress, Progress, open_progress, transfer_bar
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out, out_lines, print_info, supports_color, warn
from rmctl.cli.typer_app import command_group
from rmctl.cli.views.wire import Document, condition, name, namespace, parse_timestamp, spec, status
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import job_display_name
from rmctl.resources.quantities import format_bytes
from rmctl.resources.reasons import UNHEARD
from rmctl.resources.records.agent_report import UNRESPONSIVE_PHASES
from rmctl.resources.records.copies import Snapshot, find_latest, find_newer_incomplete, list_origins
from rmctl.resources.records.messages import abridged

DECOMPRESSORS = {b"\x1f\x8b": "zcat", b"\x28\xb5\x2f\xfd": "zstdcat", b"\xfd7zXZ": "xzcat"}
MAX_NAMED_NODES = 10
CONTENTS = {
    "files": "a tar archive of the volume's files",
    "tar": "a tar archive from the dump command",
    "dump": "the output of the dump command, which is not a tar archive",
}

app = command_group()
Name = Annotated[str, typer.Argument(metavar="NAME", help="the volume, such as shop/pg")]
To = Annotated[str | None, typer.Option(metavar="NODE", help="node for the new copy [default: one that fits its jobs]")]
Via = Annotated[str | None, typer.Option("--node", metavar="NODE", help="node that reads the backups")]


@app.command()
def backup(context: typer.Context, volume: Name) -> int:
    """Back up a volume now. Exits 8 if the backup fails."""
    session, target = _arguments(context, volume)
    volumes.finish(session, target, volumes.request(session, target, "backup"))
    return 0


@app.command()
def history(context: typer.Context, volume: Name, node: Via = None) -> int:
    """List a volume's backups. Their origin changes whenever the volume starts over with other data."""
    session, target = _arguments(context, volume)
    snapshots = _snapshots(session, target, node)
    if output_format := session.output("json", "yaml"):
        items = [
            {"id": s.id, "at": rfc3339(s.at), "sizeBytes": s.size_bytes, "kind": s.kind, "origin": s.host}
            | ({"incomplete": True} if s.incomplete else {})
            for s in snapshots
        ]
        emit({"items": items}, output_format)
    else:
        rows = [(s.id[:8], rfc3339(int(s.at)), format_bytes(s.size_bytes), _kind(s), s.host) for s in snapshots]
        out_lines(table_lines([("ID", "TIME", "SIZE", "KIND", "ORIGIN"), *rows]))
        document = fetch(session, target)
        for copy in volumes.copies_in(document, "current"):
            origin = copy.get("lineage") or copy["id"]
            if any(snapshot.host != origin for snapshot in snapshots):
                volumes.print_retention_note(document, f"backups whose origin is not {origin}")
    return 0


def _kind(snapshot: Snapshot) -> str:
    return f"{snapshot.kind} (incomplete)" if snapshot.incomplete else snapshot.kind


@app.command()
def restore(
    context: typer.Context,
    volume: Annotated[str, typer.Argument(metavar="NAME|bundle/NAME", help="the volume, or all volumes of a bundle")],
    snapshot: Annotated[str, typer.Option("--from", metavar="ID", help="backup to restore")] = "latest",
    to: To = None,
    verify_only: Annotated[bool, typer.Option("--verify-only", help="only test the backup, with its drill")] = False,
    yes: Yes = False,
) -> int:
    """Restore a backup into a new copy, and switch the volume's jobs to it. Exits 8 if the restore fails.

    The volumes of a bundle switch together, or not at all.
    """
    session, target = _arguments(context, volume)
    bundle = Target(BUNDLE, volume.partition("/")[2]) if volume.startswith("bundle/") else None
    members, others = ([target], []) if bundle is None else _split_by_backups(session, bundle)
    chosen = {member: _choose_snapshot(session, member, snapshot, to, verify_only=verify_only) for member in members}
    if not verify_only:
        plans = [
            f"This restores {member} to backup {s.id[:8]} ({format_bytes(s.size_bytes)}). Writes since "
            f"{rfc3339(int(s.at))}, {format_duration(int(session.now() - s.at))} ago, will be missing."
            + _what_is_kept(fetch(session, member))
            for member, s in chosen.items()
        ]
        plans += (f"{other} has no backups, and is not restored." for other in others)
        plans += _describe_protections(session, members)
        if not yes:  # the restore warns too, but only when it has finished
            plans += (f"The {backup.warning}." for backup in chosen.values() if backup.warning)
        volumes.confirm(" ".join(plans), yes=yes)
        if bundle is not None and len(chosen) > 1:
            snapshots = {member.name: backup.id for member, backup in chosen.items()}
            started = volumes.request(session, bundle, "restore", snapshots=snapshots, node=to)
            volumes.finish_together(session, bundle, members, started)
            return 0
    for member, backup in chosen.items():
        started = volumes.request(session, member, "verify" if verify_only else "restore", snapshot=backup.id, node=to)
        finished = volumes.finish(session, member, started, warns=member == [*chosen][-1])
        to = to if verify_only else finished["node"]
    return 0


def _split_by_backups(session: Session, bundle: Target) -> tuple[list[Target], list[Target]]:
    """Return the bundle's volumes that have a backup policy, and those that have none."""
    fetch(session, bundle)
    policies = {
        Target(VOLUME, name(volume)): spec(volume).get("backup")
        for volume in fetch_all(session, VOLUME).items
        if any(job.startswith(f"{bundle.name}/") for job in status(volume).get("users", ()))
    }
    if not any(policies.values()):
        raise UsageError(f"no volume of {bundle} has spec.backup", hint=session.command("get volumes"))
    return [each for each in policies if policies[each]], [each for each in policies if not policies[each]]


def _get_snapshot(
    session: Session, volume: Target, wanted: str, node: str | None, *, is_test: bool = False
) -> Snapshot:
    """Warn if the backup is incomplete or of other data, or if `latest` skips a backup of other data."""
    snapshots, document = _snapshots(session, volume, node), fetch(session, volume)
    own = _own_backups(document)
    if wanted == "latest" and not is_test and (incomplete := find_newer_incomplete(snapshots, own)):
        problem = f"the newest backup of {volume}, {incomplete.id[:8]} of {rfc3339(int(incomplete.at))}, is incomplete"
        hint = f"use --from {incomplete.id[:8]} for it"
        if good := find_latest(snapshots, own):
            hint += f", or --from {good.id[:8]} for the last good one, of {rfc3339(int(good.at))}"
        raise ApiStatusError(CONFLICT, "Conflict", problem, hint=hint)
    last = status(document).get("lastBackup")
    if wanted == "latest" and last and last.get("isRollback") and not status(document).get("catchUp"):
        wanted = last["id"]  # as in `VolumeStatus.resolve_snapshot`
    if wanted == "latest":
        matching = list(filter(None, [find_latest(snapshots, own)]))
    else:
        matching = [snapshot for snapshot in snapshots if wanted == snapshot.id[: max(len(wanted), 8)]]
    if not matching:
        problem = f"{volume} has no good backup" + (f' "{wanted}"' if wanted != "latest" else "")
        raise ApiStatusError(404, "NotFound", problem, hint=session.command("volume history", volume))
    chosen, newest = matching[-1], find_latest(snapshots, ())
    if wanted == "latest" and last and not is_test:
        _check_not_hiding(volume, document, chosen, snapshots, session.now())
    if wanted == "latest" and last and all(snapshot.id != last["id"] for snapshot in snapshots):
        warn(f"the last backup of {volume}, {last['id'][:8]}, is missing or unreadable; using {chosen.id[:8]} instead")
    if chosen.incomplete:
        warn(f"backup {chosen.id[:8]} is incomplete, so it may not bring back the data of {volume}")
    if wanted == "latest" and newest is not None and _is_unknown_since_restore(document, newest, snapshots):
        backup = f"{newest.id[:8]} of {rfc3339(int(newest.at))}"
        problem = f"the restored server does not know the origin of the newest backup of {volume}, {backup}"
        history = session.command("volume history", volume)
        hint = f"use --from {newest.id[:8]} for this volume, unless another fleet has made it; see `{history}`"
        raise ApiStatusError(CONFLICT, "Conflict", problem, hint=hint)
    if _is_unknown_since_restore(document, chosen, snapshots):
        return chosen
    if own and chosen.host not in {*list_origins(snapshots, own), *status(document).get("deletedOrigins", ())}:
        warn(f"backup {chosen.id[:8]} is of other data (origin {chosen.host}), not of a copy that {volume} still has")
    elif wanted == "latest" and newest is not None and newest != chosen:
        skipped = f"skipping the newer backup {newest.id[:8]}, which is of other data (origin {newest.host})"
        warn(f"{skipped}; `{session.command('volume history', volume)}` lists the backups for --from")
    return chosen


def _check_not_hiding(target: Target, volume: Document, own: Snapshot, snapshots: list[Snapshot], now: float) -> None:
    """Raise CliError with both IDs if `VolumeStatus.may_hide_backups`."""
    until = parse_timestamp((status(volume).get("repository") or {}).get("unrestoredUntil")) or 0
    earlier = find_latest([each for each in snapshots if each.host != own.host and each.at < own.at], ())
    if earlier is not None and now < until:
        hint = f"use --from {earlier.id[:8]} for the earlier data, of {rfc3339(int(earlier.at))}"
        hint += f", or --from {own.id[:8]} for the new data, of {rfc3339(int(own.at))}"
        problem = f"{target} began empty, although its repository has earlier backups"
        raise ApiStatusError(CONFLICT, "Conflict", problem, hint=hint)


def _is_unknown_since_restore(volume: Document, snapshot: Snapshot, snapshots: list[Snapshot]) -> bool:
    """Return True if the backup may be of a copy that the volume got after the server's own backup."""
    catch_up, own = status(volume).get("catchUp"), _own_backups(volume)
    if catch_up is None or not own or snapshot.host in list_origins(snapshots, own):
        return False
    return snapshot.at > (parse_timestamp(catch_up.get("since")) or 0)


def _own_backups(volume: Document) -> list[str]:
    """Return `VolumeStatus.own_backups`."""
    origins = [copy.get("lineage") or copy["id"] for copy in volumes.copies_in(volume)]
    return [*origins, last["id"]] if (last := status(volume).get("lastBackup")) else origins


def _choose_snapshot(session: Session, volume: Target, wanted: str, node: str | None, *, verify_only: bool) -> Snapshot:
    if (snapshot := _get_snapshot(session, volume, wanted, node, is_test=verify_only)).kind == "dump":
        export = session.command("volume export", volume, "--from", snapshot.id[:8])
        load = f"{export} | {session.command('exec -i --timeout 0 JOB -- COMMAND')}"
        hint = f"start empty with `{session.command('volume reset', volume)}`, and then run `{load}`"
        if verify_only:
            hint = f"to test it, run `{export} >FILE`, and load that file into a scratch database"
        raise UsageError(f"backup {snapshot.id[:8]} is a dump, which only its own program can load", hint=hint)
    return snapshot


def _snapshots(session: Session, volume: Target, node: str | None) -> list[Snapshot]:
    try:
        with _open(session, volume, "history", node=node, incomplete=True) as stream:
            return [Snapshot.parse(line) for line in b"".join(read_output(stream)).decode().splitlines()]
    except ApiStatusError as error:
        if error.code < 500:
            raise
        raise Stalled(f"cannot list the backups of {volume}: {error.message}", hint=error.hint) from None


def _describe_protections(session: Session, targets: list[Target]) -> list[str]:
    """Return a sentence for each protected job that mounts one of the volumes."""
    users = {user for target in targets for user in status(fetch(session, target)).get("users", ())}
    bundles = sorted({user.partition("/")[0] for user in users})
    jobs = (job for each in bundles for job in fetch_jobs(session, each))
    protected = {job_display_name(name(job)) for job in jobs if status(job).get("protection")}
    return [f"{job} is protected, but will be stopped." for job in sorted(protected & users)]


def _what_is_kept(volume: Document | None) -> str:
    proviso = ", if it turns up again" if status(volume or {}).get("state") == "Lost" else ""
    return "".join(f" The copy on {copy['node']} is kept{proviso}." for copy in volumes.copies_in(volume, "current"))


@app.command()
def reset(context: typer.Context, volume: Name, to: To = None, yes: Yes = False) -> int:
    """Switch a volume's jobs to an empty copy, and retire the current one."""
    session, target = _arguments(context, volume)
    plan = f"This restarts the jobs of {target} without data.{_what_is_kept(fetch(session, target))}"
    volumes.confirm(" ".join((plan, *_describe_protections(session, [target]))), yes=yes)
    volumes.finish(session, target, volumes.request(session, target, "reset", node=to))
    return 0


@app.command()
def adopt(
    context: typer.Context,
    volume: Annotated[str, typer.Argument(metavar="[NAME]", help="the volume", show_default=False)] = "",
    every: Annotated[bool, typer.Option("--all", help="adopt the unclaimed volumes of all projects")] = False,
    copy: Annotated[str | None, typer.Option(metavar="ID", help="copy to use [default: the last one in use]")] = None,
    node: Annotated[str | None, typer.Option("--node", metavar="NODE", help="node that has --engine-volume")] = None,
    engine_volume: Annotated[
        str | None, typer.Option(metavar="VOLUME", help="existing Docker or Podman volume to use")
    ] = None,
    yes: Yes = False,
) -> int:
    """Make a retired or unclaimed copy, or an existing engine volume, the volume's current copy.

    Exits 3 and lists the copies if several may be the right one.
    """
    session: Session = context.obj
    session.output("json", "yaml")
    if every == bool(volume) or (every and (copy or node)) or (copy and node) or bool(node) != bool(engine_volume):
        raise UsageError("expected --all, NAME, NAME --copy ID, or NAME --node NODE --engine-volume VOLUME")
    listed = fetch_all(session, VOLUME, project=ALL_PROJECTS).items if every else ()
    unclaimed = [Target(VOLUME, name(item), namespace(item)) for item in listed if volumes.copies_in(item, "unclaimed")]
    silent = _list_silent_nodes(session) if every else []
    if every and not unclaimed:
        print_info("no volume is unclaimed so far" if silent else "no volume is unclaimed")
    if silent:
        problem = f"nodes that are not reporting may hold unclaimed copies: {abridged(silent, MAX_NAMED_NODES)}"
        warn(f"{problem}; repeat this command once they connect")
    refusals = []
    for target in unclaimed if every else [volume_target(volume)]:
        try:
            _adopt(session, target, {"copyId": copy, "node": node, "engineVolume": engine_volume}, yes=yes)
        except ApiStatusError as error:
            if error.code != CONFLICT:
                raise
            refusals.append(error)
    if refusals:
        raise refusals[0] if len(refusals) == 1 else SeveralErrors(refusals)
    return 0


def _list_silent_nodes(session: Session) -> list[str]:
    """Return the nodes that are out of contact, and have not been declared lost."""
    awaited = (node for node in fetch_all(session, NODE).items if not status(node).get("givenUp"))
    return [
        name(node)
        for node in awaited
        if status(node).get("phase") in UNRESPONSIVE_PHASES or condition(node, "Ready").get("reason") == UNHEARD
    ]


def _adopt(session: Session, target: Target, fields: Document, *, yes: bool) -> None:
    """Ask before the jobs leave their current copy, and then adopt exactly the copy that the question named."""
    volume = find(session, target)
    if kept := _what_is_kept(volume):
        planned, data = volumes.request(session, target, "adopt", dryRun=True, **fields), "other data"
        if not fields["engineVolume"]:
            fields, data = {"copyId": planned["copyId"]}, f"copy {planned['copyId']} on {planned['node']}"
        if all(current["id"] != planned["copyId"] for current in volumes.copies_in(volume, "current")):
            volumes.confirm(f"This switches the jobs of {target} to {data}.{kept}", yes=yes)
    volumes.finish(session, target, volumes.request(session, target, "adopt", **fields))


@app.command()
def abort(context: typer.Context, volume: Name) -> int:
    """Abort a volume's operation. Exits 3 if it has already switched to the new copy."""
    session, target = _arguments(context, volume)
    _, operation = volumes.follow(session, target, volumes.request(session, target, "abort"))
    out(f"the {operation['action']} of {target} {'was aborted' if operation['phase'] == 'failed' else 'had finished'}")
    return 0


@app.command()
def export(
    context: typer.Context,
    volume: Name,
    snapshot: Annotated[str | None, typer.Option("--from", metavar="ID", help="backup to export, or latest")] = None,
    live: Annotated[bool, typer.Option("--live", help="read the files even though jobs are using them")] = False,
    node: Via = None,
) -> int:
    """Write a volume's files to stdout as a tar archive, or write one of its backups. Says which kind it writes."""
    session, target = _arguments(context, volume)
    session.output()
    if sys.stdout.isatty():
        raise UsageError("refusing to write an archive to a terminal", hint="redirect the output to a file")
    if snapshot is None:
        print_info(f"writing {CONTENTS['files']}")
    else:
        chosen = _get_snapshot(session, target, snapshot, node)
        snapshot = chosen.id
        if chosen.warning:
            warn(chosen.warning)
        print_info(f"writing backup {chosen.id[:8]} of {rfc3339(int(chosen.at))}: {CONTENTS[chosen.kind]}")
    done, total = 0, sum(copy.get("sizeBytes", 0) for copy in volumes.copies_in(fetch(session, target), "current"))
    with (
        _open(session, target, "export", snapshot=snapshot, live=live, node=node) as stream,
        LiveProgress() if supports_color(sys.stderr) else Progress() as progress,
    ):
        for data in read_output(stream):
            sys.stdout.buffer.write(data)
            done += len(data)
            progress.update(str(target), transfer_bar(done, total))
    return 0


@app.command("import")
def import_(context: typer.Context, volume: Name, to: To = None, yes: Yes = False) -> int:
    """Fill a new copy from a tar archive on stdin, and switch to it. Exits 2 if the archive is invalid or cut."""
    session, target = _arguments(context, volume)
    if sys.stdin.isatty():
        raise UsageError(
            "expected a tar archive on stdin", hint=f"tar -C DIR -c . | {session.command('volume import', target)}"
        )
    if kept := _what_is_kept(find(session, target)):
        volumes.confirm(f"This switches the jobs of {target} to the archive's data.{kept}", yes=yes)
    head = os.read(sys.stdin.fileno(), 512)
    if program := next((program for magic, program in DECOMPRESSORS.items() if head.startswith(magic)), None):
        raise UsageError("the archive is compressed", hint=f"pipe it through {program}")
    started = volumes.request(session, target, "import", node=to)
    try:
        _, operation = volumes.follow(session, target, started, _awaits_archive)
        if operation["phase"] != "failed":
            _send_archive(session, target, head)
    except (CliError, KeyboardInterrupt):
        with suppress(CliError):
            volumes.follow(session, target, volumes.request(session, target, "abort"))
        raise
    volumes.finish(session, target, started)
    return 0


def _awaits_archive(volume: Document, operation: Document) -> bool:
    copies = volumes.copies_in(volume, "filling")
    return any(copy["id"] == operation.get("copyId") and copy.get("created", True) for copy in copies)


def _send_archive(session: Session, volume: Target, head: bytes) -> None:
    done, total = 0, os.fstat(sys.stdin.fileno()).st_size

    def read(size: int) -> bytes:
        nonlocal done
        data = os.read(sys.stdin.fileno(), size) if done else head
        done += len(data)
        progress.update(str(volume), transfer_bar(done, total))
        return data

    with _open(session, volume, "import") as stream, open_progress(lines=False) as progress:
        stream.feed(read)
        list(read_output(stream))


def _open(session: Session, volume: Target, action: str, **fields: object) -> ClientStream:
    return open_stream(session.client, paths.item(volume, session.project), {"action": action, **fields})


def _arguments(context: typer.Context, volume: str) -> tuple[Session, Target]:
    session: Session = context.obj
    session.output("json", "yaml")
    return session, volume_target(volume)
