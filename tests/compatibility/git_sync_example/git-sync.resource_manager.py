"""Applies the bundles in a directory of a Git branch, and deletes those that are removed from it."""

import subprocess
from functools import lru_cache
from tempfile import TemporaryDirectory
from typing import Any

from pydantic_core import to_jsonable_python
from ruamel.yaml import YAML

from rmctl import Context, Resource, Result, Spec, Status, resource_manager


class GitSyncSpec(Spec):
    url: str
    branch: str = "main"
    directory: str
    force: bool = False  # adopts existing bundles, and reverts manual edits


@resource_manager("git-sync", spec=GitSyncSpec, every=60, deadline=300)
def reconcile(ctx: Context, sync: Resource[GitSyncSpec, Status]) -> Result:
    """An exception writes nothing, so no failure below can delete a bundle."""
    spec = sync.spec
    heads = git("ls-remote", "--", spec.url, f"refs/heads/{spec.branch}").split()
    if len(heads) != 2:
        raise ValueError(f'branch "{spec.branch}" was not found')
    for bundle in fetch_bundles(spec.url, heads[0], spec.directory):
        ctx.own("bundle", spec=bundle["spec"], force=spec.force, **bundle["metadata"])
    ctx.prune("bundle")
    return ctx.settled()


@lru_cache
def fetch_bundles(url: str, commit: str, directory: str) -> list[Any]:
    with TemporaryDirectory() as clone:
        git("init", "--bare", clone)
        git("-C", clone, "fetch", "--depth=1", "--", url, commit)
        paths = git("-C", clone, "ls-tree", "-rz", "--name-only", commit, "--", directory).split("\0")
        files = [path for path in paths if path.endswith((".yaml", ".yml", ".json"))]
        if not files:
            raise ValueError(f'directory "{directory}" has no manifests')
        return [bundle for file in files for bundle in parse(file, git("-C", clone, "show", f"{commit}:{file}"))]


def parse(file: str, text: str) -> Any:
    try:
        bundles = [each for each in YAML(typ="safe").load_all(text) if each is not None]
        if bundles and all(each["kind"] == "bundle" and {*each["metadata"]} <= {"name", "labels"} for each in bundles):
            return to_jsonable_python(bundles)
    except Exception as error:
        raise ValueError(f"{file} is not a manifest: {error}") from error
    raise ValueError(f"{file}: expected bundles whose metadata has only a name and labels")


def git(*arguments: str) -> str:
    result = subprocess.run(["git", *arguments], capture_output=True, encoding="utf-8", timeout=120, check=False)
    if result.returncode:
        raise OSError(f"git failed: {result.stderr.strip()}")
    return result.stdout
