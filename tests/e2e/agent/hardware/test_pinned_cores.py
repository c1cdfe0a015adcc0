"""`requiredCores` end to end: from the command line to the kernel's CPU affinity and `describe` output."""

from __future__ import annotations

import os

from tests.support.fleet import a_fleet
from tests.support.waiting import until

SHOW_CPUS = 'echo "<$RM_CPUS>" $(grep Cpus_allowed_list /proc/self/status | cut -f2); exec sleep 1000'


def test_describe_shows_a_jobs_pinned_cpus_or_why_it_is_not_pinned() -> None:
    cpus = len(os.sched_getaffinity(0))
    with a_fleet() as fleet:
        fleet.server()
        for node, capacity in (("exact", cpus), ("overcommitted", cpus + 1)):
            fleet.agent(node, "--capacity", str(capacity))
            fleet.rmctl("run", "--detach", "--name", node, "--node", node, "--cores", "1", "--", "sh", "-c", SHOW_CPUS)
            fleet.await_creation(f"job/{node}/primary/run")
        assert fleet.rmctl("wait", "job/exact/primary/run", "job/overcommitted/primary/run").code == 0
        variable, cpu = until(lambda: fleet.rmctl("logs", "exact").out).split()
        assert (variable, cpu.isdecimal()) == (f"<{cpu}>", True)
        assert f"pinned to {cpu}\n" in fleet.rmctl("describe", "job/exact/primary/run").out
        assert until(lambda: fleet.rmctl("logs", "overcommitted").out).startswith("<> ")
        described = fleet.rmctl("describe", "job/overcommitted/primary/run").out
        assert f"not pinned: the node offers {cpus + 1} cores, but its agent may use only {cpus}" in described
