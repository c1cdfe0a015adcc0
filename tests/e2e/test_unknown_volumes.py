"""An agent keeps the volumes that its server does not know."""

from __future__ import annotations

import shutil

import pytest

from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_fleet
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
SHOP = f"""\
apiVersion: rmctl/v1
kind: bundle
metadata: {{name: shop}}
spec:
  volumes: [shared]
  jobs:
    - jobName: db
      image: {IMAGE}
      command: [sh, -c, 'echo x >>/own/f; echo x >>/shared/f; echo rows=$(cat /own/f /shared/f | wc -l); sleep 999']
      stopGraceSeconds: 0
      container: {{volumes: {{/own: own, /shared: shared}}}}
"""
VOLUMES = ["shop.primary._shared.shared", "shop.primary.db.own"]


def test_volumes_survive_a_new_server_and_are_reported_and_reused() -> None:
    with a_container_fleet() as fleet:
        fleet.agent("a")
        assert (applied := fleet.rmctl("apply", "-f", "-", "--wait", stdin=SHOP)).code == 0, applied.err
        until(lambda: fleet.rmctl("logs", "shop/db").out, lambda out: "rows=2" in out)
        fleet.stop_processes()
        for path in fleet.directory.iterdir():
            if path.name != "agents":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        fleet.server()
        fleet.agent("a", host=fleet.hosts["a"])
        until(lambda: fleet.rmctl("describe", "node/a").out, lambda out: all(name in out for name in VOLUMES))
        assert sorted(fleet.hosts["a"].volumes()) == VOLUMES
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=SHOP).code == 0
        until(lambda: fleet.rmctl("logs", "shop/db").out, lambda out: "rows=4" in out)
