"""Checks the GitHub adapter and the fake against GitHub's OpenAPI description: `./dev night github`.

The description comes from the newest npm package @octokit/openapi, unless a file is given as the argument.

1. Every adapter method runs against the fake, and each request and response is validated. The fake may leave out
   fields, but those that it sends must exist, with the right types.
2. Every method runs against the smallest responses that the description allows, with and without nulls.

GraphQL queries and GitHub's behavior are not described, and so are not checked.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import httpx2
import jsonschema
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rmctl.cli.demo import fake_github
from rmctl.controllers.providers import github
from rmctl.controllers.providers.forge import Check, Pull, WorkflowRun
from rmctl.controllers.providers.github_forge import AppKey, GitHubForge, log_in_as_app

PACKAGE = "@octokit/openapi"
MEMBER = "package/generated/api.github.com.json"
SITE = "http://github.test"
REPOSITORY = "acme/site"
HEAD = "a" * 40
TIME = "2026-01-01T00:00:00Z"
UNDESCRIBED_PATHS = ("/api/graphql", "/_forge/logs/")


class Description:
    def __init__(self, document: dict[str, Any]) -> None:
        self._document = document

    def resolve(self, node: Any) -> Any:
        while "$ref" in node:
            keys = node["$ref"].split("/")[1:]
            node = self._document
            for key in keys:
                node = node[key]
        return node

    def find_operation(self, request: httpx2.Request) -> tuple[str, Any]:
        """Return the operation's name, and its description or None."""
        path = request.url.path.removeprefix("/api/v3")
        paths = self._document["paths"]
        for template in sorted(paths, key=lambda each: each.count("{")):
            operation = paths[template].get(request.method.lower())
            if operation and re.fullmatch(re.sub(r"\{[\w-]+\}", "[^/]+", template), path):
                return f"{request.method} {template}", operation
        return f"{request.method} {path}", None

    def find_body_schema(self, node: Any) -> Any:
        return self.resolve(node).get("content", {}).get("application/json", {}).get("schema")

    def list_alternatives(self, schema: Any) -> list[Any]:
        """Return schemas without `oneOf`, `anyOf` or `allOf`, of which a value must match one."""
        schema = self.resolve(schema)
        if options := schema.get("oneOf") or schema.get("anyOf"):
            return [each for option in options for each in self.list_alternatives(option)]
        if "allOf" not in schema:
            return [schema]
        parts = [self.resolve(part) for part in schema["allOf"]]
        properties = {name: field for part in parts for name, field in part.get("properties", {}).items()}
        required = [name for part in parts for name in part.get("required", ())]
        return [{"type": "object", "properties": properties, "required": required}]

    def mismatches(self, value: Any, schema: Any, where: str, *, is_complete: bool) -> list[str]:
        if value is None:
            return [] if self.resolve(schema).get("nullable") else [f"{where} is null"]
        options = self.list_alternatives(schema)
        return min((list(self._compare(value, each, where, is_complete)) for each in options), key=len)

    def _compare(self, value: Any, schema: Any, where: str, is_complete: bool) -> Iterator[str]:
        keywords = ("type", "enum", "required") if is_complete else ("type", "enum")
        validator = jsonschema.Draft4Validator({key: schema[key] for key in keywords if key in schema})
        yield from (f"{where}: {error.message}" for error in validator.iter_errors(value))
        if isinstance(value, list) and "items" in schema:
            for item in value:
                yield from self.mismatches(item, schema["items"], f"{where}[]", is_complete=is_complete)
        if isinstance(value, dict) and "properties" in schema:
            for name, item in value.items():
                if field := schema["properties"].get(name):
                    yield from self.mismatches(item, field, f"{where}.{name}", is_complete=is_complete)
                else:
                    yield f"{where}.{name} is unknown"

    def smallest(self, schema: Any, *, with_nulls: bool) -> Any:
        """Return a value with only the required fields. An array gets one item of each type that it may hold."""
        schema = self.list_alternatives(schema)[0]
        if "enum" in schema:
            return schema["enum"][0]
        match schema.get("type"):
            case "array":
                return [self.smallest(each, with_nulls=with_nulls) for each in self.list_alternatives(schema["items"])]
            case "string":
                return TIME if schema.get("format") == "date-time" else str(schema.get("example", "x"))
            case "integer" | "number":
                return 1
            case "boolean":
                return False
        fields = {name: self.resolve(schema["properties"].get(name, {})) for name in schema.get("required", ())}
        return {
            name: None if with_nulls and field.get("nullable") else self.smallest(field, with_nulls=with_nulls)
            for name, field in fields.items()
        }


def main(arguments: Sequence[str]) -> int:
    description = Description(json.loads(Path(arguments[0]).read_bytes()) if arguments else download())
    operations: set[str] = set()
    problems: set[str] = set()

    async def validate(response: httpx2.Response) -> None:
        if not response.request.url.path.startswith(UNDESCRIBED_PATHS):
            await response.aread()
            name, operation = description.find_operation(response.request)
            operations.add(name)
            problems.update(f"{name}: {text}" for text in find_mismatches(description, operation, response))

    fake = httpx2.ASGITransport(a_fake().app())
    problems.update(asyncio.run(call_everything("the fake", transport=fake, event_hooks={"response": [validate]})))
    for name, with_nulls in (("required fields", False), ("nulls", True)):
        transport = httpx2.MockTransport(partial(respond_minimally, description, with_nulls))
        problems.update(asyncio.run(call_everything(name, transport=transport)))
    print(*sorted(problems), f"{len(operations)} operations, {len(problems)} mismatches", sep="\n")
    return 1 if problems else 0


def download() -> dict[str, Any]:
    if not shutil.which("npm"):
        raise SystemExit(f"npm is missing: install it, or pass the file {MEMBER} of {PACKAGE}")
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["npm", "pack", "--silent", "--ignore-scripts", PACKAGE], cwd=directory, check=True)
        with tarfile.open(next(Path(directory).glob("*.tgz"))) as archive:
            member = next(each for each in archive if each.name == MEMBER)
            return json.load(archive.extractfile(member))


def a_fake() -> fake_github.FakeGitHub:
    """Return a fake in which no list is empty, and whose runs can be rerun."""
    fake = fake_github.FakeGitHub()
    fake.is_enterprise = True
    checks = {"required_status_checks": [{"context": "test"}]}
    fake.rules = [{"type": "required_signatures"}, {"type": "required_status_checks", "parameters": checks}]
    fake.pulls[REPOSITORY, 12] = fake_github.Pull(
        12,
        HEAD,
        {"test": "failure", "deploy": "skipped"},
        earlier_checks={"test": "cancelled"},
        approvals=("ada",),
        labels=("merge",),
        auto_merge=True,
        comments=[{"login": "ada", "body": "Why?"}, {"login": "ada", "body": "Here", "path": "a.py", "line": 1}],
        statuses={"cla": "success"},
        events=[{"event": "base_ref_changed", "created_at": TIME}],
        activity=[{"activity_type": "branch_creation", "before": "0" * 40, "after": HEAD, "actor": {"login": "ada"}}],
    )
    return fake


def find_mismatches(description: Description, operation: Any, response: httpx2.Response) -> Iterator[str]:
    if operation is None:
        yield "no such operation"
        return
    request = response.request
    parameters = {description.resolve(each)["name"] for each in operation.get("parameters", ())}
    yield from (f"unknown parameter {name}" for name in request.url.params if name not in parameters)
    if request.method != "GET" and (schema := description.find_body_schema(operation.get("requestBody", {}))):
        yield from description.mismatches(json.loads(request.content), schema, "request", is_complete=True)
    if response.status_code == 304:  # any GET may be conditional
        return
    documented = operation["responses"].get(str(response.status_code))
    if documented is None:
        yield f"status {response.status_code} is not documented"
    elif response.is_success and (schema := description.find_body_schema(documented)):
        yield from description.mismatches(response.json(), schema, "response", is_complete=False)


def respond_minimally(description: Description, with_nulls: bool, request: httpx2.Request) -> httpx2.Response:
    _, operation = description.find_operation(request)
    if operation is None:
        return httpx2.Response(404, json={"message": "Not Found"})
    code, documented = next(iter(operation["responses"].items()))
    if schema := description.find_body_schema(documented):
        return httpx2.Response(int(code), json=description.smallest(schema, with_nulls=with_nulls))
    return httpx2.Response(int(code), headers={"location": f"{SITE}/_forge/logs/1"})


async def call_everything(server: str, **options: Any) -> list[str]:
    """Return the errors. A public method that is not called is an error too."""
    key = rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    pull = Pull(12, "", "ada", "open", HEAD, "topic-12", REPOSITORY, "main", frozenset(), 0)
    forge_calls = {
        "account": (),
        "open_pulls": (),
        "pull": (12,),
        "branch": ("main",),
        "rules": ("main", "merge"),
        "is_behind": (HEAD, "b" * 40),
        "merge_base": (pull, "b" * 40),
        "checks": (HEAD,),
        "log": (Check("test", "failed", job=12000, run=WorkflowRun(12, "CI", 1, True)),),
        "reviews": (12,),
        "pushes": (pull,),
        "retargetings": (12,),
        "ready_at": (12,),
        "comments": (12,),
        "writers": (12, ["ada"]),
        "changed_files": (12,),
        "comment": (12, "text"),
        "set_status": (HEAD, Check("rmctl", "pending", "is waiting")),
        "rerun": (12,),
        "merge": (12, HEAD, "squash"),
    }
    client_calls = {"rerun": (12000,), "pull_request": (12,), "checks": (HEAD,), "observe_merge": (12,)}
    public = {name for name in vars(GitHubForge) if not name.startswith("_")}
    errors = [f"GitHubForge.{name} is not called" for name in public - forge_calls.keys()]
    github._response_cache.clear()
    async with httpx2.AsyncClient(**options) as http:
        forge = GitHubForge(http, SITE, REPOSITORY, "a-token")
        calls = [
            partial(log_in_as_app, http, SITE, REPOSITORY, AppKey("1", key.decode())),
            *(partial(getattr(forge, name), *arguments) for name, arguments in forge_calls.items()),
            *(partial(getattr(forge._github, name), REPOSITORY, *rest) for name, rest in client_calls.items()),
        ]
        for call in calls:
            try:
                await call()
            except Exception as error:
                errors.append(f"{call.func.__qualname__}, given {server}: {error!r}")
    return errors


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
