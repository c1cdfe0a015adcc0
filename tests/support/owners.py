"""A custom kind whose reconcile a test supplies, on `Trial` or beside the built-in controllers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rmctl import Context, Definition, Result, Spec, resource_manager
from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import writes
from rmctl.api.http.resources.patches import read_patch
from rmctl.api.http.write_rules.references import References
from rmctl.controllers.definitions.server.reconciler import DefinitionReconciler
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.registry import stored_kind
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.testing import ThreadRunners
from tests.support.api_user import ApiUser
from tests.support.elastic_fleet import ElasticFleet


class AppSpec(Spec):
    own: dict[str, Any] = {}  # noqa: RUF012
    """Specs by `KIND/NAME`."""
    force: bool = False
    prune: tuple[str, ...] = ()
    with_data: bool = False
    scale: dict[str, int] = {}  # noqa: RUF012
    note: str = ""


def follow_spec(ctx: Context, app: Any) -> None:
    for ref, spec in app.spec.own.items():
        kind, _, name = ref.partition("/")
        ctx.own(kind, name, spec, force=app.spec.force)
    for kind in app.spec.prune:
        ctx.prune(kind, with_data=app.spec.with_data)
    for entry, count in app.spec.scale.items():
        ctx.scale(entry, count)


def an_app(body: Callable[[Context, Any], object] = follow_spec, **options: Any) -> Definition:
    """The reconcile settles unless `body` returns a result."""

    def reconcile(ctx: Context, app: Any) -> Result:
        result = body(ctx, app)
        return result if isinstance(result, Result) else ctx.settled()

    return resource_manager("app", **{"spec": AppSpec, **options})(reconcile)


def web(version: str = "1", **entry: Any) -> Document:
    return {"jobs": [{"jobName": "web", "command": ["serve", version], **entry}]}


class AppUser(ApiUser):
    """Also reconciles the `app` resources after each write. `body` is their reconcile."""

    def __init__(self, fleet: ElasticFleet, secret_files: SecretFiles) -> None:
        super().__init__(fleet)
        self.body: Callable[[Context, Any], object] = follow_spec
        runners = self._runners = ThreadRunners(an_app(lambda *arguments: self.body(*arguments)), fleet.clock)
        write_path = ApiWritePath(fleet.store, secret_files)
        self.reconciler = DefinitionReconciler(fleet.store, fleet.clock, runners, runners, write_path=write_path)

    def redefine(self, **options: Any) -> None:
        """Change the arguments of `resource_manager`, as if the file had been edited."""
        self._runners._definition = an_app(lambda *arguments: self.body(*arguments), **options)

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            while claims := self.fleet.store.write(lambda tx: self.reconciler.claim_keys(tx, 1)):
                self.reconciler.run(claims[0])
            self.fleet.advance(1)

    def _write(self, work: Callable[[Any], Any]) -> Any:
        result = self.fleet.store.write(work)
        self.advance(4)
        return result


APP_FILE = """
import asyncio
from rmctl import Spec, condition_false, resource_manager

class AppSpec(Spec):
    own: dict = {}
    reads: str = ""

@resource_manager("app", spec=AppSpec)
async def reconcile(ctx, app):
    await asyncio.gather(*(asyncio.to_thread(ctx.own, *ref.split("/"), spec) for ref, spec in app.spec.own.items()))
    ctx.prune("bundle")
    if name := app.spec.reads:
        template, value = ctx.get("template", name), ctx.secret(name, "key")
        seen = f"{template and template.spec} {value} {len(value or '')}"
        return ctx.settled(conditions=[condition_false("Ready", "Saw", seen)])
    return ctx.settled()
"""
"""A similar kind for real servers. It has no timer, so only a subscription or a child wakes it."""


def resume(tx: Tx, ref: Ref) -> None:
    """Send the patch of `rmctl resume`."""
    body = {"metadata": {"annotations": {PAUSED: None}}}
    patch = read_patch("application/merge-patch+json", body, stored_kind(ref.kind))
    writes.change(tx, ref, patch, WriteOptions("rmctl"), References(tx))
