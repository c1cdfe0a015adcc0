"""Copies a job's configuration for `rmctl run --like`."""

from __future__ import annotations

from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import BUNDLE, TEMPLATE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.output.terminal import warn
from rmctl.cli.views.wire import Document, spec
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import entry_name
from rmctl.resources.substitution import ESCAPE, RUN_TIME, substitute, with_values

COPIED_FIELDS = ("image", "workingDir", "secretEnv", "secretEnvFrom", "parameters")
COPIED_CONTAINER_FIELDS = ("user", "login")


def copy_settings(session: Session, target: Target) -> tuple[str, Document]:
    """Return the job's pool, and the fields that give an entry of another bundle the same environment."""
    job = spec(fetch(session, target))
    container, bundle = job.get("container") or {}, job["bundle"]
    left_out = {"volumes": container.get("volumes"), "private network": job.get("network")}
    if any(left_out.values()):
        warn(f"the command runs without the {' and the '.join(filter(left_out.get, left_out))} of {target}")
    env = with_values(job.get("env", {}), {RUN_TIME: rfc3339(float(int(session.now())))})  # a cron job's reference
    fields = {
        **{field: job.get(field) for field in COPIED_FIELDS},
        "container": {field: container[field] for field in COPIED_CONTAINER_FIELDS if field in container},
        "env": {name: _qualify(text, bundle) for name, text in env.items()},
        "files": {path: _copy_file(source, bundle) for path, source in _list_files(session, job).items()},
    }
    return job["pool"], {field: value for field, value in fields.items() if value}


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
