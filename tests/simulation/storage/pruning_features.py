"""`apply --prune`, for the `pruning` group, and its invariant: it deletes only what is unused, and loses no data."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING

from rmctl.api.http.operations import batch, pruning
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.model import undoing
from tests.simulation.promises import DataLost
from tests.simulation.rollouts.advice_mix import TEMPLATE
from tests.simulation.workloads.common_features import await_deletion
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix

ACTIONS: list[Feature] = []
OPTIONS = WriteOptions("rmctl", caller=undoing.CALLER, force=True)
ANCHOR, EXTRA = Ref("template", "anchor", "default"), Ref("bundle", "extra", "default")


@register(ACTIONS, 2)
def prune(mix: EverythingMix) -> None:
    """Label the manifests, and then apply only some. A pruned main bundle is restored by an undo, or applied again."""
    world = mix.world
    small = a_bundle(a_job_entry("extra", requirements={"requiredCapacity": 0.1}, parameters={}))
    specs = {ANCHOR: {"env": {"KEPT": "1"}}, EXTRA: small, BUNDLE: deepcopy(mix.bundle)}
    if mix.template is not None:
        specs[TEMPLATE] = mix.template
    if world.client.write(partial(_apply, specs, prunes=False)) != {}:
        return  # the response was lost, or admission has refused the bundle's current spec
    world.scheduler.sleep(mix.pick(0.0, 3.0))
    kept = {ref: specs[ref] for ref in mix.pick([ANCHOR], [ANCHOR, BUNDLE])}
    world.client.write(partial(_prune_and_check, mix, kept))
    if BUNDLE not in kept:
        world.scheduler.sleep(mix.pick(0.0, 1.0, 8.0))
        for ref in (TEMPLATE, BUNDLE) if mix.pick(True, False) else ():
            world.client.write(partial(_undo_deletion, ref))
        for ref in (TEMPLATE, BUNDLE):
            await_deletion(mix, ref)
        if mix.template is not None:
            mix.apply_manifest(TEMPLATE, mix.template)
        mix.apply()


def _apply(specs: dict[Ref, Document], tx: Tx, *, prunes: bool) -> Document | None:
    """Return the response's fields about pruning, or None if the request is refused."""
    documents = [
        {
            "apiVersion": "rmctl/v1",
            "kind": ref.kind,
            "metadata": {"name": ref.name, "labels": {"app": "a"}},
            "spec": spec,
        }
        for ref, spec in deepcopy(specs).items()
    ]

    def write(part: Tx) -> Document:
        submissions = batch.read_submissions(documents)
        batch.apply(part, submissions, OPTIONS, audited=undoing.CALLER)
        return pruning.run(part, pruning.read({"prune": {"selector": "app=a"}} if prunes else {}, submissions), OPTIONS)

    with suppress(Problem):
        return tx.attempt(write)
    return None


def _prune_and_check(mix: EverythingMix, kept: dict[Ref, Document], tx: Tx) -> None:
    world = mix.world
    others = [bundle.ref for bundle in resources.list_all(tx, "bundle") if not bundle.deleting and not bundle.labels]
    if _apply(kept, tx, prunes=True) is None:
        world.counts["refused prunes"] += 1
        return
    world.counts["prunes"] += 1
    is_main_pruned = _is_gone(tx, BUNDLE)
    needed = [*others, *kept, *([TEMPLATE] if mix.template is not None and not is_main_pruned else [])]
    for ref in (ref for ref in needed if _is_gone(tx, ref)):
        world.fail(DataLost(f"{ref} is pruned, although it is applied, unlabelled or in use"))
    if not _is_gone(tx, EXTRA):
        world.fail(f"{EXTRA} is not pruned, although nothing uses it")


def _is_gone(tx: Tx, ref: Ref) -> bool:
    resource = resources.find(tx, ref)
    return resource is None or resource.deleting


def _undo_deletion(ref: Ref, tx: Tx) -> None:
    if _is_gone(tx, ref):
        undoing.undo(ref, tx)
