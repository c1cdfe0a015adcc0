"""Bundle expansions are cached until their inputs change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.kinds.bundle.jobs import MAX_CACHED_EXPANSIONS, ExpansionCache
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid
from tests.support.builders import a_bundle, a_job_entry


def a_known_bundle(uid: str = "b", jobs: int = 8, **fields: object) -> Bundle:
    document = a_bundle(*[a_job_entry(f"j{number}", **fields) for number in range(jobs)])
    return Bundle(
        Ref("bundle", "ch", "default"), uid, 1, 1, BundleSpec.model_validate(document), BundleStatus(), document
    )


def test_unchanged_bundle_is_expanded_once() -> None:
    cache, bundle = ExpansionCache(), a_known_bundle()
    first = cache.expanded(bundle, {})
    assert first == expand("ch", bundle.spec, {})
    assert cache.expanded(replace(bundle, resource_version=2, status=BundleStatus(replica_count=1)), {}) is first


def test_spec_or_template_change_invalidates_the_cache() -> None:
    cache = ExpansionCache()
    cache.expanded(a_known_bundle(), {})
    changed = a_known_bundle(command=["new"])
    assert cache.expanded(changed, {})[0].spec.command == ("new",)
    templates = {"j0": TemplateSpec.model_validate({"workingDir": "in"})}
    assert cache.expanded(changed, templates)[0].spec.working_dir == "in"
    assert cache.expanded(changed, {})[0].spec.working_dir == "."


def test_invalid_spec_raises_on_every_call() -> None:
    cache, bundle = ExpansionCache(), a_known_bundle(template="none")
    for _ in range(2):
        with pytest.raises(Invalid):
            cache.expanded(bundle, {})


def test_cache_size_is_bounded() -> None:
    cache = ExpansionCache()
    first = cache.expanded(a_known_bundle("0", jobs=1), {})
    for number in range(1, MAX_CACHED_EXPANSIONS + 1):
        cache.expanded(a_known_bundle(str(number), jobs=1), {})
    again = cache.expanded(a_known_bundle("0", jobs=1), {})
    assert again == first
    assert again is not first
