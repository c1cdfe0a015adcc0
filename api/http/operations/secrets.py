"""`…/namespaces/PROJECT/secrets`: sets, lists and deletes secrets.

Values are write-only.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from itertools import groupby
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import backup_passwords, messages, queries
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.presenters.report import Advice
from rmctl.api.http.problems import Problem, bad_request, conflict, invalid
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, project_of
from rmctl.api.http.secret_holders import Holder, advise, find_holders, list_held_keys, list_used_keys
from rmctl.api.http.secret_users import find_users, mention_pattern
from rmctl.api.http.secret_validation import name_errors, value_problem
from rmctl.controllers.fleet.traffic import secret_changed
from rmctl.controllers.providers.volume_commands import SECRET_KEYS
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY
from rmctl.resources.kinds.route import Route as EdgeRoute
from rmctl.resources.names import Ref
from rmctl.resources.permitted_commands import permitted_step
from rmctl.resources.quoting import quoted
from rmctl.resources.records.messages import abridged
from rmctl.resources.validation import FieldError
from rmctl.store import resources
from rmctl.store.auth import earlier_values, secret_retention, secrets
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MAX_NAMED_USERS = 5
MAX_KEYS_PER_REQUEST = 1000
BASE = f"{ROOT}/namespaces/{{project}}/secrets"


class SecretRoutes(RouteGroup):
    """The routes behind `rmctl secret`."""

    def routes(self) -> list[Route]:
        return [
            Route(BASE, self.list, methods=["GET"]),
            Route(f"{BASE}/{{name}}", self.set_all, methods=["PATCH"]),
            Route(f"{BASE}/{{name}}", self.delete, methods=["DELETE"]),
            Route(f"{BASE}/{{name}}/{{key}}", self.set, methods=["PUT"]),
            Route(f"{BASE}/{{name}}/{{key}}", self.delete, methods=["DELETE"]),
        ]

    async def list(self, request: Request) -> Response:
        project = project_of(request) or DEFAULT_PROJECT
        files = self._files()

        def read(tx: Tx) -> list[Document]:
            jobs = _list_jobs(tx, project)
            users = _jobs_by_secret(tx, jobs)
            certain = [each for each in find_holders(tx, jobs) if each.is_certain]
            advice = advise(tx, certain)
            holders = defaultdict(list)
            for holder in certain:
                holders[holder.secret, holder.key].append(holder)
            routes = _list_routes(tx, project)
            volumes = resources.list_mentioning(tx, "volume", project, mention_pattern("%"))
            items = []
            for name, keys in groupby(secrets.list_all(tx, project), lambda secret: secret.name):
                stored = set(files.keys(project, name))
                own_routes = [
                    route for route in routes if _has_users_in(route, name) or _has_certificate_in(route, name)
                ]
                items += [
                    _secret_document(secret, stored, users)
                    | _drift(holders[name, secret.key], advice, request)
                    | _route_users(own_routes, name, [secret.key])
                    | _volume_users(volumes, name, secret.key)
                    for secret in keys
                ]
            return items

        items = await self._threads.read(read)
        return messages.json_response({"kind": "SecretList", "apiVersion": "rmctl/v1", "items": items})

    async def set(self, request: Request) -> Response:
        project, name, key = _read_path(request)
        assert key is not None, "the route includes a key"
        (item,), users = await self._store(request, project, name, {key: await messages.document(request, read_value)})
        return messages.json_response(item | users)

    async def set_all(self, request: Request) -> Response:
        """Set several keys together, so that no job starts with only some of them. Other keys are left alone."""
        project, name, _ = _read_path(request)
        values = await messages.document(request, partial(read_values, name))
        items, users = await self._store(request, project, name, values)
        keys = await self._threads.read(lambda tx: secrets.list_keys(tx, project, name))
        others = [key for key in keys if key not in values]
        return messages.json_response({"name": name, "items": items, "otherKeys": others} | users)

    async def _store(
        self, request: Request, project: str, name: str, requested: Mapping[str, str]
    ) -> tuple[tuple[Document, ...], Document]:
        """Return each key's result, and the fields about their users.

        The values are written before their database rows, so that a row never exists without a value.
        """
        files = self._files()
        by = messages.caller(request).name
        values, secret = requested, Ref("secret", name, project)
        if backup_passwords.PASSWORD in requested:
            possible = await self._threads.read(lambda tx: backup_passwords.read_possible(tx, secret))
            values = await asyncio.to_thread(backup_passwords.with_old_password, secret, requested, possible, files)

        def put_values() -> dict[str, secrets.ValueDigest]:
            files.put_all(project, name, values)
            return {key: files.digest(project, value) for key, value in values.items()}

        await self._threads.write(lambda tx: secret_retention.retain(tx, [(project, name, key) for key in values]))
        digests = await self._threads.run_writing(put_values)

        def index(tx: Tx, key: str) -> Document:
            indexed = secrets.find_digest(tx, project, name, key)
            digest = digests[key].replacing(indexed)
            secrets.put(tx, project, name, key, digest)
            secrets.unmark_managed(tx, project, name, key)
            audit.record_server_action(tx, f"set secret {project}/{name} {key}", by=by)
            outcome = "created" if indexed is None else "configured"
            return {"name": name, "key": key, "digest": digest, "revision": digest, "outcome": outcome}

        def write(tx: Tx) -> tuple[Document, ...]:
            items = {key: index(tx, key) for key in values}
            earlier_values.destroy(tx, files, project, name, values)
            secret_changed(tx, project, name)
            return tuple(items[key] for key in requested)

        def read_users(tx: Tx) -> Document:
            jobs = _list_jobs(tx, project, name)
            holders = [each for each in find_holders(tx, jobs) if each.secret == name and each.key in values]
            drift = _drift(holders, advise(tx, holders), request)
            if backup_passwords.PASSWORD in values and (volumes := backup_passwords.list_awaiting_change(tx, secret)):
                drift["oldPasswordFor"] = list(map(str, volumes))
            return drift | _route_users(_list_routes(tx, project, name), name, values)

        return await self._threads.write(write), await self._threads.read(read_users)

    async def delete(self, request: Request) -> Response:
        """Delete a secret that is not in use. After `force`, running jobs keep its value, but cannot restart."""
        project, name, key = _read_path(request)
        files = self._files()
        by = messages.caller(request).name
        force = queries.flag(request.query_params, "force")
        reason = audit.read_reason(dict(request.query_params), required=force)

        def write(tx: Tx) -> Document:
            if not force:
                _check_unused(tx, Ref("secret", name, project), key)
            held = list_held_keys(tx, _list_jobs(tx, project, name), name)
            deleted = secrets.remove(tx, project, name, key, held=held)
            if not deleted:
                raise Problem(404, "NotFound", (f"key {key} of " if key else "") + f'secret "{name}" not found')
            earlier_values.destroy(tx, files, project, name, None if key is None else [key])
            secret_changed(tx, project, name)
            verb = f"deleted secret {project}/{name}" + (f" {key}" if key else "")
            audit.record_server_action(tx, verb, by=by, reason=printable(reason, audit.MAX_REASON))
            details = {"name": name, "keys": deleted}
            return {"kind": "Status", "apiVersion": "v1", "status": "Success", "details": details}

        response = await self._threads.write(write)
        await self._threads.run_writing(lambda: files.remove(project, name, key))
        return messages.json_response(response)

    def _files(self) -> SecretFiles:
        if self._services.secrets is None:
            raise Problem(404, "NotFound", "this server has no secret store")
        return self._services.secrets


def _read_path(request: Request) -> tuple[str, str, str | None]:
    """Return (project, secret, key) from the path. Raises a problem if a name is invalid."""
    project = project_of(request) or DEFAULT_PROJECT
    name, key = request.path_params["name"], request.path_params.get("key")
    if errors := name_errors(name, key):
        raise invalid(errors)
    return project, name, key


def read_value(body: Any) -> str:
    """Return the secret value in a request body. Raises a problem if it is invalid, without quoting the value."""
    value = body.get("value") if isinstance(body, dict) else None
    if not isinstance(value, str) or set(body) != {"value"}:
        raise bad_request('expected {"value": STRING}')
    if problem := value_problem(value):
        raise invalid([FieldError("value", problem)])
    return value


def read_values(name: str, body: Any) -> dict[str, str]:
    """Like `read_value`, for several keys of the named secret."""
    values = body["values"] if isinstance(body, dict) and set(body) == {"values"} else None
    if not isinstance(values, dict) or not all(isinstance(text, str) for pair in values.items() for text in pair):
        raise bad_request('expected {"values": {KEY: STRING}}')
    if not 0 < len(values) <= MAX_KEYS_PER_REQUEST:
        raise invalid([FieldError("values", f"must have 1 to {MAX_KEYS_PER_REQUEST} keys, got {len(values)}")])
    for key, value in values.items():
        if errors := name_errors(name, key):
            raise invalid([FieldError("values", f"the key {quoted(key)} {errors[0].message}")])
        if problem := value_problem(value):
            raise invalid([FieldError(f"values.{key}", problem)])
    return values


def _secret_document(
    secret: secrets.SecretKey, stored_keys: Collection[str], users: dict[tuple[str, str], list[str]]
) -> Document:
    document: Document = {
        "project": secret.project,
        "name": secret.name,
        "key": secret.key,
        "digest": secret.digest,
        "setAt": rfc3339(float(int(secret.at))),
        "usedBy": users.get((secret.name, secret.key), []),
    }
    if secret.key not in stored_keys:
        document["missing"] = True
    return document


def _drift(holders: list[Holder], advice: Mapping[Ref, Advice], request: Request) -> Document:
    """Return the fields about the jobs that hold an old value, or may. Empty fields are omitted."""
    steps = [advice[owner] for owner in sorted({holder.job.belongs_to for holder in holders})]
    is_limited = messages.caller(request).is_limited
    fields = {
        "oldValueIn": list(dict.fromkeys(str(holder.job.ref) for holder in holders if holder.is_certain)),
        "unknownValueIn": list(dict.fromkeys(str(holder.job.ref) for holder in holders if not holder.is_certain)),
        "advice": [
            {"text": step.text, "command": permitted_step(step.command) if is_limited else step.command}
            for step in steps
        ],
    }
    return {field: value for field, value in fields.items() if value}


def _check_unused(tx: Tx, secret: Ref, key: str | None) -> None:
    if users := find_users(tx, secret, key):
        problem = f"is in use by {abridged(list(map(str, users)), MAX_NAMED_USERS)}"
        hint = "set a new value instead, remove its users first, or revoke a leaked value with --force --reason TEXT"
        raise conflict(secret, f"key {key} {problem}" if key else problem, hint=hint)


def _route_users(routes: Iterable[EdgeRoute], name: str, keys: Collection[str]) -> Document:
    """Return the field that lists the routes that use the keys, which is omitted if none does."""
    users = []
    for route in routes:
        is_certificate = _has_certificate_in(route, name) and (CHAIN_KEY in keys or PRIVATE_KEY in keys)
        if is_certificate or _has_users_in(route, name):
            users.append(str(route.ref))
    return {"usedByRoutes": users} if users else {}


def _volume_users(volumes: Iterable[AnyResource], name: str, key: str) -> Document:
    users = [str(volume.ref) for volume in volumes if volume.spec.backup and volume.spec.backup.secret == name]
    return {"usedByVolumes": users} if users and key in SECRET_KEYS else {}


def _has_certificate_in(route: EdgeRoute, secret: str) -> bool:
    return route.spec.certificate is not None and route.spec.certificate.secret == secret


def _has_users_in(route: EdgeRoute, secret: str) -> bool:
    return route.spec.basic_auth is not None and route.spec.basic_auth.secret == secret


def _jobs_by_secret(tx: Tx, jobs: Iterable[Job]) -> dict[tuple[str, str], list[str]]:
    """Map each (secret, key) to the jobs that use it."""
    users: dict[tuple[str, str], list[str]] = {}
    for job in jobs:
        for _, secret, key in list_used_keys(tx, job.project, job.spec):
            users.setdefault((secret, key), []).append(printable(str(job.ref)))
    return users


def _list_jobs(tx: Tx, project: str, name: str = "%") -> list[Job]:
    """Return at least the jobs that use the secret, or were started with it. By default, that is any secret."""
    return [job for job in resources.list_mentioning(tx, "job", project, mention_pattern(name)) if isinstance(job, Job)]


def _list_routes(tx: Tx, project: str, name: str = "%") -> list[EdgeRoute]:
    routes = resources.list_mentioning(tx, "route", project, mention_pattern(name))
    return [route for route in routes if isinstance(route, EdgeRoute)]
