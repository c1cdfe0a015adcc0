"""A file that a node refuses does not hold back the replica's state that was sent with it."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.switching import request_switch
from rmctl.controllers.providers.agent_commands import WriteFiles
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.records.effect import UNSUPPORTED, Rejected
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import FAILOVER, SHOP, WEB, apply, process
from tests.support.disruptions import pause
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow


def deploy(fleet, text):
    files = {"conf": {"text": text}, "state": {"text": "${replica.state}", "fill": True}}
    apply(fleet, process("web", files=files, reloadSignal="HUP"), **FAILOVER, update={"strategy": "allAtOnce"})


def test_a_demoted_job_learns_its_state_although_its_new_file_is_refused(fleet):
    deploy(fleet, "old")
    agent, written = fleet.agents[fleet.get(WEB).status.node], []

    def refusing(command, execute=agent.execute):
        if isinstance(command, WriteFiles):
            files = {file.path: file.text for file in command.files}
            if files["conf"] == "new":
                return Rejected("cannot write conf", UNSUPPORTED)
            written.append(files)
        return execute(command)

    agent.execute = refusing
    pause(fleet, WEB)  # so that one reconcile sees both changes
    deploy(fleet, "new")
    fleet.write(lambda tx: request_switch(tx, ref_of(SHOP), SwitchRequest(role="backup", force=True)))
    pause(fleet, WEB, paused=False)
    fleet.advance(5)
    assert fleet.condition(WEB)[0] == "FilesRefused"
    assert written == [{"conf": "old", "state": "standby"}]
