"""A real server and agent with provider files, one of which hangs."""

import json

from tests.support.cloud_servers import boot
from tests.support.fleet import SLEEPER, a_fleet
from tests.support.waiting import until

TOKEN = "the-token-of-the-test"
PROVIDER = """
import json, pathlib, signal
from rmctl.providers import Instance

def launch(config, request):
    if config.options.get("hangs"):
        signal.pause()
    path = pathlib.Path(config.options["directory"], f"{request.name}.json")
    path.with_suffix(".new").write_text(json.dumps({"labels": request.labels, "userData": request.user_data}))
    path.with_suffix(".new").rename(path)
    raise ConnectionError(f"no response to {config.credentials} and {request.user_data[-3000:]}")

def list_instances(config, region):
    if config.options.get("hangs"):
        signal.pause()
    for path in pathlib.Path(config.options["directory"]).glob("*.json"):
        yield Instance(f"zone/{path.stem}", json.loads(path.read_text())["labels"])

def terminate(config, region, id, force):
    pathlib.Path(config.options["directory"], f"{id.removeprefix('zone/')}.json").unlink(missing_ok=True)
"""
POOL = """
apiVersion: rmctl/v1
kind: pool
metadata: {name: KIND}
spec:
  tiers:
    - name: rented
      kind: KIND
      scaleOut: elastic
      idleSeconds: 1
      machine: {image: debian-12}
      candidateInstanceTypes: [{instanceType: small, totalCapacity: 2, totalCores: 2}]
"""


def manifests(kind):
    return f"{POOL.replace('KIND', kind)}---\n{SLEEPER.replace('NAME', kind).replace('default', kind)}"


def test_a_job_runs_on_the_one_instance_of_a_lost_launch_while_another_provider_hangs(tmp_path):
    (tmp_path / "provider.py").write_text(PROVIDER)
    (tmp_path / "token").write_text(TOKEN)
    with a_fleet() as fleet:
        (tmp_path / "server.toml").write_text(f"""
            agentAddress = "unix:{fleet.directory}/agents.sock"
            providers.stuck = {{file = "provider.py", options.hangs = true}}
            providers.mine = {{file = "provider.py", credentials = "token", options.directory = "{tmp_path}"}}
        """)
        fleet.server("--config", str(tmp_path / "server.toml"))
        refused = fleet.rmctl("apply", "-f", "-", stdin=manifests("mien"))
        assert '"mien" is not one of aws, oci, local-servers, mine, stuck' in refused.err
        for kind in ("stuck", "mine"):
            assert fleet.rmctl("apply", "-f", "-", stdin=manifests(kind)).code == 0

        (record,) = until(lambda: list(tmp_path.glob("*.json")))
        user_data = json.loads(record.read_text())["userData"]
        node = boot(fleet, user_data)
        assert fleet.rmctl("wait", "bundle/mine").code == 0
        until(lambda: f"default/zone%2F{node}~" in fleet.rmctl("get", f"node/{node}", "-o", "json").out)
        assert list(tmp_path.glob("*.json")) == [record]
        shown = fleet.rmctl("describe", f"node/{node}").out + fleet.rmctl("events").out
        assert "ConnectionError: no response to ***" in shown
        assert TOKEN not in shown

        assert fleet.rmctl("delete", "bundle/mine").code == 0
        until(lambda: not record.exists())
