"""Runs a resource's child runs one at a time, each in its own git worktree if a clone is configured."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import PurePath
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

from pydantic import AfterValidator, Field

from rmctl.controllers.definitions.sdk.child_runs import NoWorkflow, Run
from rmctl.controllers.definitions.sdk.context import Context
from rmctl.controllers.definitions.sdk.effects import Effect
from rmctl.controllers.definitions.sdk.models import Resource, Status
from rmctl.controllers.definitions.sdk.results import Result, requeue_after
from rmctl.controllers.providers import git_worktrees
from rmctl.controllers.providers.git_worktrees import Login
from rmctl.resources.conditions import Condition
from rmctl.resources.model import Frozen
from rmctl.resources.records.effect import CANCELLED, Rejected

KINDS = {"worktree": "git-worktree", "worktree-removal": "git-worktree-removal"}
"""Maps an effect key's prefix to its effect kind."""
CREATE, REMOVE = KINDS
WAIT_SECONDS = 30.0
MAX_BACKOFF_SECONDS = 300.0
"""The maximum backoff between attempts to create or remove a worktree."""


def _clone(value: str) -> str:
    path = PurePath(value)
    if not path.is_absolute() or not path.name or ".." in path.parts or not value.isprintable():
        raise ValueError("expected an absolute path to a clone, with no .. components")
    return str(path)


Clone = Annotated[str, Field(max_length=512), AfterValidator(_clone)]
"""The absolute path of a clone. `begun` checks that the clone exists."""


class Place(NamedTuple):
    """A worktree's location and the credentials for fetching into it. `number` is unique within the resource."""

    clone: str
    name: str
    number: int
    ref: str
    login: Login | None

    @property
    def path(self) -> str:
        return git_worktrees.worktree_path(self.clone, self.name)


class Claim(Frozen):
    """A worktree that the resource must remove. It is recorded before creation and retained until removal."""

    number: int
    """The worktree's number within the resource."""
    clone: str
    """The path of the clone that the worktree belongs to."""
    path: str
    """The path of the worktree."""
    run: str = ""
    """The key of the last run that the worktree was prepared for."""
    tries: int = 0
    """The number of failed attempts. Each attempt is a separate effect."""


class Asked(Frozen):
    """A requested run. If it uses a worktree, the path is in its input as `worktree`."""

    key: str
    """The key that identifies the run."""
    workflow: str
    """The name of the workflow."""
    input: dict[str, Any]
    """The input of the run."""


class Occupied(Status):
    """Base class for a status used with `begun`. The resource has a finalizer if and only if `worktree` is set."""

    run: Asked | None = None
    """The current workflow run, recorded before it starts. It continues if the spec changes."""
    worktree: Claim | None = None
    """The git worktree that the resource has to remove, recorded before it is created."""

    @property
    def has_begun(self) -> bool:
        """Whether `run` may have started."""
        if self.run is None or "worktree" not in self.run.input:
            return self.run is not None
        return self.worktree is not None and self.worktree.run == self.run.key

    def strays(self, place: Place | None) -> bool:
        """Return True if a worktree exists somewhere other than `place`, and no run is using it."""
        path = None if place is None else place.path
        return self.worktree is not None and self.worktree.path != path and not self.has_begun


S = TypeVar("S", bound=Occupied)


@dataclass(frozen=True)
class Begun(Generic[S]):
    """A run that has started. `status.run` is None once it has finished."""

    status: S
    run: Run


@dataclass(frozen=True)
class Later(Generic[S]):
    """The run or removal has to wait. `words` explains why, and `reason` is set if there is a problem.

    Pass this to `later`, which stores the status and requeues the resource, with `after` as the delay in seconds.
    """

    status: S
    words: str
    after: float = 0.0
    reason: str = ""


async def begun(ctx: Context, status: S, asked: Asked, place: Place | None, sha: str) -> Begun[S] | Later[S]:
    """Start a run in a worktree at `sha`, once the previous run has finished. Raises NoWorkflow."""
    previous = status.run
    if previous is not None and status.has_begun:
        if previous.key == asked.key:
            return await _find_run(ctx, status, previous)
        if await is_active(ctx, previous):
            return Later(status, f"waiting for {previous.key} to finish", WAIT_SECONDS)
        return Later(status.model_copy(update={"run": None}), f"{previous.key} has finished")
    if place is not None and previous != asked:
        problem = await asyncio.to_thread(git_worktrees.clone_problem, place.clone)
        if problem:
            return Later(status, f"{place.clone} is not a usable clone: {problem}", MAX_BACKOFF_SECONDS, "Unusable")
    if previous != asked:
        claim = status.worktree
        if place is not None and claim is None:
            claim = Claim(number=place.number, clone=place.clone, path=place.path)
        return Later(status.model_copy(update={"run": asked, "worktree": claim}), f"starting {asked.workflow}")
    if place is None or status.worktree is None:
        return Later(status.model_copy(update={"run": None}), "its worktree was removed")
    claim, error = await _create_worktree(ctx, status.worktree, asked.key, sha, place)
    after = _backoff_seconds(claim) if error else 0.0
    return Later(status.model_copy(update={"worktree": claim}), error, after, "NoWorktree" if error else "")


async def _find_run(ctx: Context, status: S, asked: Asked) -> Begun[S]:
    run: Run = await ctx.workflows.ensure(key=asked.key, workflow=asked.workflow, input=asked.input)
    ended = run.state in ("succeeded", "failed")
    return Begun(status.model_copy(update={"run": None}) if ended else status, run)


async def is_active(ctx: Context, asked: Asked) -> bool:
    try:
        run: Run = await ctx.workflows.ensure(key=asked.key, workflow=asked.workflow, input=asked.input)
    except NoWorkflow:
        return False
    return run.state not in ("succeeded", "failed")


async def vacated(ctx: Context, status: S) -> Later[S]:
    """Remove the worktree once its run has finished. If there is no worktree, the result's `words` field is empty."""
    claim = status.worktree
    if claim is None:
        return Later(status, "")
    if status.run is not None and status.has_begun and await is_active(ctx, status.run):
        return Later(status, f"waiting for {status.run.key} to finish", WAIT_SECONDS)
    key = f"{REMOVE}:{claim.number}:{claim.tries}"
    await _settle_others(ctx, claim, keep=key)
    clone_problem = await asyncio.to_thread(git_worktrees.clone_problem, claim.clone)
    effect = await _ensure(ctx, claim, key, partial(git_worktrees.remove, claim.clone, claim.path))
    if not effect.applied:
        claim = claim.model_copy(update={"tries": claim.tries + 1})
        return Later(
            status.model_copy(update={"worktree": claim}), effect.error, _backoff_seconds(claim), "CannotRemove"
        )
    cleared = status.model_copy(update={"run": None, "worktree": None})
    if clone_problem:
        return Later(cleared, f"{claim.clone}: {clone_problem}; treating its worktree as removed", reason="CloneGone")
    return Later(cleared, f"{claim.path} was removed")


def later(resource: Resource[Any, S], finalizer: str, given: Later[S], *conditions: Condition) -> Result:
    return requeue_after(
        given.after, given.status, conditions=conditions, finalizers=kept(resource, finalizer, given.status)
    )


def kept(resource: Resource[Any, S], finalizer: str, status: S) -> list[str]:
    """Return the resource's finalizers, including `finalizer` only if the resource has a worktree."""
    others = [name for name in resource.metadata.finalizers if name != finalizer]
    return others if status.worktree is None else [*others, finalizer]


async def _create_worktree(ctx: Context, claim: Claim, run: str, sha: str, place: Place) -> tuple[Claim, str]:
    """Create the worktree. Return the updated claim and an error message, which is empty on success."""
    key = f"{CREATE}:{claim.number}:{claim.tries}:{sha}:{run}"
    await _settle_others(ctx, claim, keep=key)
    create = partial(git_worktrees.make, claim.clone, claim.path, sha, ref=place.ref, login=place.login)
    effect = await _ensure(ctx, claim, key, create)
    if effect.applied:
        return claim.model_copy(update={"run": run, "tries": 0}), ""
    return claim.model_copy(update={"tries": claim.tries + 1}), effect.error


async def _settle_others(ctx: Context, claim: Claim, *, keep: str) -> None:
    """Resolve all open effects except `keep`, cancelling those that have not been applied yet."""
    for key in sorted(ctx.effects.open):
        if key != keep and key.startswith((f"{CREATE}:{claim.number}:", f"{REMOVE}:{claim.number}:")):
            await _ensure(ctx, claim, key, lambda: Rejected("cancelled: no longer needed", CANCELLED))


async def _ensure(ctx: Context, claim: Claim, key: str, apply: Callable[[], Any]) -> Effect:
    """Ensure a worktree effect. The request depends only on the claim and key, so an open effect can be repeated."""
    action, _, _, *rest = key.split(":", 4)
    if action == CREATE:
        commit = {"headSha": rest[0]}
        observe: Callable[[], Any] = partial(git_worktrees.observe, claim.clone, claim.path, rest[0])
    else:
        commit, observe = {}, partial(git_worktrees.observe_removal, claim.clone, claim.path)
    effect: Effect = await ctx.effects.ensure(
        key=key,
        kind=KINDS[action],
        request={"clone": claim.clone, "path": claim.path, **commit},
        observe=lambda: asyncio.to_thread(observe),
        apply=lambda: asyncio.to_thread(apply),
    )
    return effect


def _backoff_seconds(claim: Claim) -> float:
    return float(min(2.0 ** min(claim.tries, 10), MAX_BACKOFF_SECONDS))
