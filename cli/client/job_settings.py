"""Copies a job's configuration for `rmctl run --like`."""

from __future__ import annotations

from rmctl.cli.client.fetching import fetch, fetch_jobs
from rmctl.cli.client.kinds import BUNDLE, TEMPLATE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.manifests.one_off import OneOff
from rmctl.cli.output.terminal import warn
from rmctl.cli.views.wire import Document, spec, status
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import entry_name
from rmctl.resources.substitution import ESCAPE, RUN_TIME, substitute, with_values
from rmctl.resources.version import is_older

COPIED_FIELDS = ("image", "workingDir", "secretEnv", "secretEnvFrom", "parameters")
COPIED_CONTAINER_FIELDS = ("user", "login")
GUESTS_SINCE = "0.8.0"


def copy_settings(session: Session, target: Target, run: OneOff) -> OneOff:
    """Give the command the job's environment, and its pool and network unless the command's options rule them out."""
    job = spec(fetch(session, target))
    container, bundle = job.get("container") or {}, job["bundle"]
    if container.get("volumes"):
        warn(f"the command runs without the volumes of {target}")
    host = _choose_host(session, target, job, run) if job.get("hostNames") else None
    env = with_values(job.get("env", {}), {RUN_TIME: rfc3339(float(int(session.now())))})  # a cron job's reference
    fields = {
        **{field: job.get(field) for field in COPIED_FIELDS},
        "container": {field: container[field] for field in COPIED_CONTAINER_FIELDS if field in container},
        "env": {name: _qualify(text, bundle) for name, text in env.items()},
        "files": {path: _copy_file(source, bundle) for path, source in _list_files(session, job).items()},
        "guestOf": host and f"{bundle}/{job['role']}",
    }
    inherited = {field: value for field, value in fields.items() if value}
    return run._replace(inherited=inherited, pool=run.pool or ("" if run.node else job["pool"]), node=host or run.node)


def _choose_host(session: Session, target: Target, job: Document, run: OneOff) -> str | None:
    """Return the node on which the command joins the job's network, or warn that it does not."""
    nodes = _list_network_nodes(session, job)
    has_own_needs = run.gpus or run.reservation or run.pool not in ("", job["pool"])
    if is_older(session.client.server.version, GUESTS_SINCE):
        problem = f"the server is older than {GUESTS_SINCE}"
    elif run.array is not None or run.nodes is not None:
        problem = "an array or a gang cannot join it"
    elif not nodes:
        problem = "none of its containers is running"
    elif run.node in nodes or not (run.node or has_own_needs):
        return run.node or nodes[0]
    else:
        problem = f"to join it, use --node {nodes[0]}"
    warn(f"the command runs without the network of {target}: {problem}")
    return None


def _list_network_nodes(session: Session, job: Document) -> list[str]:
    """Return the nodes with a running container of the network, starting with the one that is most likely to stay.

    A node leaves a spread network with its last member, and the job itself may be crashing.
    """
    members = [
        member
        for member in fetch_jobs(session, job["bundle"])
        if spec(member)["role"] == job["role"] and spec(member).get("hostNames")
        if status(member).get("phase") in ("starting", "running") and status(member).get("startedAt")
    ]
    members.sort(key=lambda member: (not status(member).get("dataNode"), status(member)["startedAt"]))
    if placement := _placement(job):  # its secrets belong on the nodes where the job itself may run
        members.sort(key=lambda member: _placement(spec(member)) != placement)
    return [status(member)["node"] for member in members]


def _placement(job: Document) -> Document:
    return {field: job[field] for field in ("node", "nodeSelector") if job.get(field)}


def _list_files(session: Session, job: Document) -> dict[str, Document | str]:
    """A job has only the digests of its files. Their text is in its entry and its template."""
    if not job.get("files"):
        return {}
    entries = () if job.get("nodeService") else spec(fetch(session, Target(BUNDLE, job["bundle"])))["jobs"]
    entry: Document = next((entry for entry in entries if entry["jobName"] == entry_name(job)), {})
    inherits = any("template" in file for file in job["files"].values())
    template = spec(fetch(session, Target(TEMPLATE, job["template"]))) if inherits else {}
    return {**template.get("files", {}), **entry.get("files", {})}


def _copy_file(source: Document | str, bundle: str) -> Document | str:
    if isinstance(source, str) or not (source.get("fill") or source.get("each")):
        return source
    copied = {field: value for field, value in source.items() if field != "ready"}  # a command is never reloaded
    if "/" not in source.get("each", "/"):
        copied["each"] = f"{bundle}/{source['each']}"
    return copied | {"text": _qualify(source["text"], bundle)}


def _qualify(text: str, bundle: str) -> str:
    """Rewrite references to the bundle's own jobs, so that they mean the same in another bundle."""

    def qualify(name: str) -> str:
        is_local = name.startswith("job.") and "/" not in name
        return f"${{job.{bundle}/{name.removeprefix('job.')}}}" if is_local else f"${{{name}}}"

    return substitute(text, qualify, escape=ESCAPE)
