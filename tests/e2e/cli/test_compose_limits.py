"""The `cpus` and `pids_limit` that 0.3.0 ignored take effect only if the user changes them or asks for them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.compatibility.releases import output, released
from tests.fixtures.compose_server import served_compose_project  # noqa: F401
from tests.support.compose_project import Shop, write
from tests.support.fleet import a_fleet

APPLY = "apply -f compose.yaml"
LIMITS = "cpus: 0.5, pids_limit: 8"
ENFORCED = {"cpuLimit": 0.5, "pidsLimit": 8}


def write_services(**services: str) -> None:
    lines = (f"  {name}: {{image: 'busybox:1', {keys}}}\n" for name, keys in services.items())
    write("compose.yaml", f"services:\n{''.join(lines)}")


def store_without_record(shop: Shop, **services: str) -> None:
    """Store only the converted bundle, as 0.3.0 and 0.4.0 did."""
    write_services(**services)
    write("bundle.yaml", shop.rmctl("convert --pool local").out)
    assert shop.rmctl("apply -f bundle.yaml").code == 0


def apply(shop: Shop, **services: str) -> dict[str, object]:
    """Return the container options of each job that has any."""
    write_services(**services)
    result = shop.rmctl(APPLY)
    assert result.code == 0, result
    return {job["jobName"]: job["container"] for job in shop.spec()["jobs"] if "container" in job}


@pytest.mark.parametrize("keys", [LIMITS, "deploy: {resources: {limits: {cpus: '0.5', pids: -1}}}"])
def test_an_unchanged_file_changes_nothing(shop: Shop, keys: str) -> None:
    store_without_record(shop, web="")
    write_services(web=keys)
    for _ in range(2):
        before = shop.server.get("bundles/shop")
        assert shop.rmctl("diff -f compose.yaml").code == 0
        assert shop.rmctl("plan -f compose.yaml").out.startswith("bundle/shop would not change\n")
        assert shop.rmctl(f"{APPLY} --dry-run=server").out == "bundle/shop unchanged (server dry run)\n"
        assert shop.server.get("bundles/shop") == before
        applied = shop.rmctl(APPLY)
        assert applied.out == "bundle/shop unchanged\n"
        assert applied.err.count("not enforced") == 1


def test_the_warnings_advice_enforces_the_limits_of_one_service(shop: Shop) -> None:
    store_without_record(shop, web="", db="")
    write_services(web=LIMITS, db=LIMITS)
    advice = re.findall("`(x-rmctl.*?)`", shop.rmctl("plan -f compose.yaml").err)[0]
    assert apply(shop, web=f"{LIMITS}, {advice}", db=LIMITS) == {"web": ENFORCED}
    assert apply(shop, web=LIMITS, db=LIMITS) == {"web": ENFORCED}


def test_other_changes_enforce_only_the_limits_of_a_new_service(shop: Shop) -> None:
    store_without_record(shop, web="", db="")
    for _ in range(2):
        assert apply(shop, web=LIMITS, db=f"{LIMITS}, user: a", new=LIMITS) == {"db": {"user": "a"}, "new": ENFORCED}


def test_a_changed_or_added_value_is_enforced_until_it_is_undone(shop: Shop) -> None:
    store_without_record(shop, web="", db="")
    apply(shop, web=LIMITS, db="")
    assert apply(shop, web="cpus: 2, pids_limit: 8", db=LIMITS) == {"web": {"cpuLimit": 2}, "db": ENFORCED}
    assert shop.rmctl("undo shop --to 1").code == 0
    assert apply(shop, web=LIMITS, db="") == {}


def test_a_limit_that_is_removed_and_added_again_is_enforced(shop: Shop) -> None:
    store_without_record(shop, web="")
    apply(shop, web=LIMITS)
    apply(shop, web="")
    assert apply(shop, web=LIMITS) == {"web": ENFORCED}


def test_a_limit_that_is_added_to_a_new_bundle_is_enforced(shop: Shop) -> None:
    apply(shop, web="")
    assert apply(shop, web=LIMITS) == {"web": ENFORCED}


def test_a_stored_limit_shows_that_none_was_ignored(shop: Shop) -> None:
    store_without_record(shop, web="cpus: 2", db="")
    assert apply(shop, web=LIMITS, db=LIMITS) == {"web": ENFORCED, "db": ENFORCED}


def test_an_empty_annotation_enforces_every_limit(shop: Shop) -> None:
    store_without_record(shop, web="", db="")
    apply(shop, web=LIMITS, db=LIMITS)
    assert shop.rmctl("annotate bundle/shop rmctl/ignored-limits= --overwrite").code == 0
    assert apply(shop, web=LIMITS, db=LIMITS) == {"web": ENFORCED, "db": ENFORCED}


@pytest.mark.night
def test_a_bundle_that_the_real_release_has_stored_is_unchanged(shop: Shop) -> None:
    write_services(web=LIMITS, db="init: true, deploy: {resources: {limits: {cpus: '2', pids: 9, memory: 64m}}}")
    with a_fleet() as current, released("0.3.0", current) as old:
        old.cwd = Path.cwd()
        output(old, "--server", f"unix:{shop.server.store.directory.parent}/rmctl.sock", *APPLY.split())
    assert [shop.rmctl(APPLY).out for _ in range(2)] == ["bundle/shop unchanged\n"] * 2
