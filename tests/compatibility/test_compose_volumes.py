"""Compose volumes, which are persistent since 0.3.0, work with a client or server from before that change."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.compatibility.releases import COMMITS, output, released
from tests.fixtures.releases import current_with_manifests, release_0_2  # noqa: F401
from tests.support.fleet import Fleet
from tests.support.http_serving import serving
from tests.support.stored_volumes import put_volume

pytestmark = [pytest.mark.night, pytest.mark.slow]
SHOP = ("-f", "shop/compose.yaml", "--pool", "default")


def test_an_old_server_gets_the_bundle_that_its_own_client_sends(current: Fleet, old: Fleet) -> None:
    old.server()
    old.agent("a", "--capacity", "4", "--no-gpus", "--engine", "none")
    output(old, "apply", *SHOP)
    code, out, err = current.rmctl("apply", *SHOP)
    assert (code, out, "are not persistent" in err) == (0, "bundle/shop unchanged\n", True), err

    code, _, err = current.rmctl("sbatch", "--wrap", "true")
    assert (code != 0, "upgrade the server" in err) == (True, True), err
    assert output(old, "get", "bundles", "-o", "name") == "bundle/shop\n"


@pytest.mark.parametrize("version", [version for version in COMMITS if version != "0.2.0"])
def test_a_released_client_and_this_one_send_the_same_bundle(current: Fleet, version: str) -> None:
    current.server()
    with released(version, current) as previous:
        for project in ("shop", "plain"):
            arguments = ("apply", "-f", f"{project}/compose.yaml")
            output(previous, *arguments)
            assert output(current, *arguments).endswith(" unchanged\n")


def test_an_old_clients_delete_volumes_fails_if_it_would_keep_data(current: Fleet, old: Fleet) -> None:
    with serving() as served:
        served.put_pool("default")
        server = ("--server", f"unix:{served.store.directory.parent}/rmctl.sock")
        output(current, *server, "apply", *SHOP)
        put_volume(served, "shop.primary.cache")
        code, _, err = old.rmctl(*server, "delete", *SHOP[:2], "--delete-volumes", "--ignore-not-found")
        assert (code, "volume/shop/primary/cache" in err, "upgrade" in err) == (3, True, True), err
        assert "deletionTimestamp" not in json.dumps(served.get("bundles/shop"))


def test_the_previous_server_gets_the_bundle_that_its_own_client_sends(current: Fleet, tmp_path: Path) -> None:
    (file := tmp_path / "compose.yaml").write_text(
        "services:\n"
        "  db: {image: db, restart: 'on-failure:50', healthcheck: {test: check}}\n"
        "  web: {image: web, links: [db], deploy: {restart_policy: {delay: 5s}}}\n"
    )
    arguments = ("apply", "-f", str(file), "--name", "blog")
    with released("0.4.0", current) as previous:
        previous.server()
        output(previous, *arguments)
        code, out, err = current.rmctl(*arguments)
    assert (code, out) == (0, "bundle/blog unchanged\n")
    assert err.count("the server has version 0.4.0") == 1
