"""Backs up and restores a volume with restic."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

from anyio import from_thread

from rmctl.agent.containers.engine import CHUNK_BYTES, Engine, EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import JobRejected
from rmctl.agent.volumes import archives
from rmctl.agent.volumes.helper import MAX_ERROR_BYTES, Failed, Feed, Helper, Helpers, Write, execute, summarize
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.backups import GOOD_TAG, check_repository
from rmctl.resources.records.copies import NOT_RESTORABLE, RESTIC, Snapshot

VARIABLES = {
    "": {"password": "RESTIC_PASSWORD"},
    "s3": {"accessKey": "AWS_ACCESS_KEY_ID", "secretKey": "AWS_SECRET_ACCESS_KEY"},
    "sftp": {"sshKey": "SSH_KEY", "knownHosts": "KNOWN_HOSTS"},
}
"""The secret's required keys. Without S3 keys, restic would look for the node's own credentials."""
SET_UP_SSH = r"""
umask 077
printf '%s\n' "$SSH_KEY" >/dev/shm/key
printf '%s\n' "$KNOWN_HOSTS" >/dev/shm/hosts
mkdir -p /tmp/.ssh
printf '%s\n' 'IdentityFile /dev/shm/key' 'UserKnownHostsFile /dev/shm/hosts' 'BatchMode yes' >/tmp/.ssh/config
"""
PREPARE = """
if ! problem=$(restic unlock 2>&1); then
    restic init >/dev/null 2>/tmp/init || {
        echo "$problem" >&2
        [[ $problem = *password* ]] || cat /tmp/init >&2
        exit 1
    }
fi
"""
RESTORE_FILES = """
restic restore "$1" --no-lock --verify --target=/data --include=/volume $(restic restore --help | grep -ow -e --sparse)
sync -f /data/volume
"""
TAR_BLOCK_BYTES = 512


@asynccontextmanager
async def open_repository(
    helpers: Helpers, repository: wire.Repository, share: Callable[[str], str], copy: str = "", *, filling: bool = False
) -> AsyncIterator[Helper]:
    """Yield a helper whose restic uses the repository. `share` authorizes and resolves a path on the node."""
    try:
        url = check_repository(repository.url)
    except ValueError as error:
        raise Failed(str(error)) from None
    scheme = "" if url.startswith("/") else url.partition(":")[0]
    variables = VARIABLES[""] | VARIABLES[scheme]
    if missing := [key for key in variables if not repository.secrets.get(key)]:
        raise Failed(f"the backup secret has no {' or '.join(missing)}, which {url} requires")
    binds = [] if scheme else [f"{share(url)}:/repository:{'rw' if copy and not filling else 'ro'}"]
    async with helpers.open(copy, writable=filling, tool=RESTIC, binds=binds, online=bool(scheme)) as helper:
        helper.env = {variable: repository.secrets[key] for key, variable in variables.items()}
        helper.env["RESTIC_REPOSITORY"] = url if scheme else "/repository"
        if scheme == "sftp":
            await helper.run("configure ssh", SET_UP_SSH)
        try:
            yield helper
        except Failed as failure:
            raise Failed(failure.detail.replace(" /repository", f" {url}")) from None


async def back_up(helper: Helper, request: wire.BackUp, images: ImageManager) -> Snapshot:
    """restic saves a snapshot even if a file or the dump fails, so it is tagged as good only afterwards."""
    await helper.run("open the repository", PREPARE)
    kind = "files" if not request.dump_command else "tar" if request.tar else "dump"
    options = (f"--host={request.host}", f"--tag={kind}", f"--time={datetime.now(UTC):%Y-%m-%d %H:%M:%S}")
    source = "volume" if kind == "files" else "--stdin --stdin-filename=dump </io/in"
    feed: Feed | None = None if kind == "files" else partial(_dump, request, images)
    script = f'cd /data; restic backup --json --quiet "$@" {source} | grep -a snapshot_id'
    summary = json.loads(await helper.run("back up the volume", script, *options, feed=feed))
    saved, tags = summary["snapshot_id"], f"--add={GOOD_TAG},bytes={summary['total_bytes_processed']}"
    await helper.run("tag the backup", 'restic tag "$@"', tags, saved)
    documents = await _list_documents(helper)
    tagged = [document for document in documents if document.get("original", "").startswith(saved)]
    if not tagged:  # tagging changes the ID
        raise Failed(f"cannot tag the backup: snapshot {saved} is not in the repository")
    snapshot = _snapshot(tagged[0])
    try:
        if request.keep:
            script = f'restic forget --tag={GOOD_TAG} --group-by=host "$@" >/dev/null'
            await helper.run("remove old backups", script, f"--host={request.host}", *request.keep)
        if request.maintain:
            unfinished = [document["id"] for document in documents if GOOD_TAG not in document.get("tags", ())]
            await helper.run("prune the repository", '[[ $# = 0 ]] || restic forget "$@"; restic prune -q', *unfinished)
            await helper.run("check the repository", "restic check --quiet --read-data-subset=10%")
    except Failed as failure:
        return replace(snapshot, warning=failure.detail)
    return snapshot


async def _dump(request: wire.BackUp, images: ImageManager, write: Write) -> None:
    pending, errors, head, tail = bytearray(), bytearray(), bytearray(), bytearray()

    def receive(stream: int, data: bytes) -> None:
        if stream != 1:
            errors[:] = (errors + data)[-MAX_ERROR_BYTES:]
            return
        head.extend(data[: TAR_BLOCK_BYTES - len(head)])
        tail[:] = (tail + data[-TAR_BLOCK_BYTES:])[-TAR_BLOCK_BYTES:]
        pending.extend(data)
        if len(pending) >= CHUNK_BYTES:
            from_thread.run(write, bytes(pending))
            pending.clear()

    def run(engine: Engine) -> int:
        return execute(engine, request.dump_instance, list(request.dump_command), receive)

    program = request.dump_command[0]
    try:
        code = await images.call(run)
    except EngineError as error:
        raise Failed(f"cannot run the dump command {program}: {error}") from None
    if code:
        raise Failed(": ".join(filter(None, (f"the dump command {program} exited {code}", summarize(errors)))))
    if request.tar and (b"ustar" not in head or any(tail)):
        raise Failed(f"dump.tar is set, but the output of {program} is not a complete, uncompressed tar archive")
    await write(bytes(pending))


async def list_snapshots(helper: Helper) -> list[Snapshot]:
    """Return the good snapshots, oldest first."""
    good = (document for document in await _list_documents(helper) if GOOD_TAG in document.get("tags", ()))
    return sorted(map(_snapshot, good), key=lambda snapshot: snapshot.at)


async def _list_documents(helper: Helper) -> list[dict[str, Any]]:
    return json.loads(await helper.run("read the repository", "restic snapshots --no-lock --json")) or []


def _snapshot(document: dict[str, Any]) -> Snapshot:
    tags = {name: value for name, _, value in (tag.partition("=") for tag in document["tags"])}
    at, size = datetime.fromisoformat(document["time"]).timestamp(), tags.get("bytes", "")
    kind: Any = next((kind for kind in ("tar", "dump") if kind in tags), "files")
    return Snapshot(document["id"], at, int(size) if size.isdecimal() else 0, kind, document.get("hostname", ""))


async def get_snapshot(helper: Helper, wanted: str) -> Snapshot:
    """`wanted` is `latest`, or the beginning of an ID."""
    snapshots = await list_snapshots(helper)
    matches = snapshots[-1:] if wanted == "latest" else [found for found in snapshots if found.id.startswith(wanted)]
    if len(matches) != 1:
        raise Failed(f'{len(matches) or "no"} good backups match "{wanted}"; list them with `rmctl volume history`')
    return matches[0]


async def restore(helper: Helper, snapshot: Snapshot) -> None:
    """Replace whatever an interrupted attempt has left in /data/volume."""
    if snapshot.kind == "dump":
        raise JobRejected(NOT_RESTORABLE, f"backup {snapshot.id[:8]} is a dump; export it, and load it in the job")
    await helper.require_space(snapshot.size_bytes)
    unpack = f'{archives.UNPACK}\nrestic dump --no-lock "$1" /dump | unpack'
    script = f"find /data/volume -mindepth 1 -delete\n{RESTORE_FILES if snapshot.kind == 'files' else unpack}"
    await helper.run(f"restore backup {snapshot.id[:8]}", script, snapshot.id)


async def export(helper: Helper, snapshot: Snapshot, output: Write) -> None:
    """Files are restored into the helper first, because restic's own archives lose hard links and the top directory."""
    if snapshot.kind == "files":
        await restore(helper, snapshot)
        await archives.pack(helper, output)
    else:
        script = 'restic dump --no-lock "$1" /dump >/io/out'
        await helper.run(f"export backup {snapshot.id[:8]}", script, snapshot.id, output=output)
