"""What deleting a bundle says about the persistent volumes that it keeps."""

from __future__ import annotations

from rmctl.api.http.write_rules.volumes import warn_of_lost_volumes
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import SHOP, apply
from tests.support.shop_bundle import service


def test_delete_volumes_is_suggested_only_for_the_volumes_that_it_deletes(fleet):
    fleet.apply("volume/orders", {})
    volumes = ["own", {"name": "data", "use": "orders"}]
    apply(fleet, service("db", "own"), service("web", "data"), volumes=volumes, persistentVolumes=True)
    fleet.advance(5)
    bundle = fleet.get(SHOP)
    with fleet.store.read() as tx:
        assert list(warn_of_lost_volumes(tx, bundle)) == [
            "bundle/shop: keeping volume/shop/primary/own, unless --delete-volumes is passed",
            "bundle/shop: keeping volume/orders; a shared volume is deleted only if it is named",
        ]
