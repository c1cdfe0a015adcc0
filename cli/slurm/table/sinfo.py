"""The options and format fields of `sinfo`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.listing import NO_RESERVATIONS, ONE_CLUSTER, QUIET
from rmctl.cli.slurm.table.rows import honored, ignored, refused

STATE_FILTERS = {
    "idle": {"idle"},
    "mix mixed": {"mix"},
    "alloc allocated": {"alloc", "mix"},
    "drain": {"drain", "drng"},
    "drained": {"drain"},
    "drng draining": {"drng"},
    "down no_respond": {"down"},
    "all": {"idle", "mix", "alloc", "drain", "drng", "down"},
    """cloud comp completing fail future futr maint npc perfctrs planned power_down powered_down powering_down
    powering_up reboot_issued reboot_requested reserved resv unk unknown""": set(),
}


def _states(text: str) -> set[str]:
    filters = {word: states for words, states in STATE_FILTERS.items() for word in words.split()}
    if unknown := set(text.lower().split(",")) - filters.keys():
        raise ValueError(f"{min(unknown)} is not one of idle, mix, alloc, drain, draining, drained, down")
    return {state for word in text.lower().split(",") for state in filters[word]}


SINFO = Syntax(
    "sinfo",
    "",
    (
        honored("p,partition= S,sort=", values.words),
        honored("n,nodes=", values.hosts),
        honored("t,states|state=", _states),
        honored("i,iterate=", values.positive),
        honored("o,format= O,Format=", str, "`SINFO_FORMAT` and the other variables are not read"),
        honored("N,Node l,long s,summarize R,list-reasons e,exact d,dead r,responding h,noheader help usage V,version"),
        ignored("a,all hide", "no partition is hidden"),
        ignored("M,clusters|cluster= federation local", ONE_CLUSTER),
        ignored("noconvert", "memory is always in MiB"),
        ignored("v,verbose", QUIET),
        refused("T,reservation", NO_RESERVATIONS),
        refused("json yaml", "use `--Format`, or `rmctl get nodes -o json`"),
    ),
    {
        "--format": (
            honored("""Partition|%P PartitionName|%R Available|%a Time|%l DefaultTime|%L Nodes|%D NodeList|%N NodeAI|%A
                NodeAIOT|%F NodeHost|%n NodeAddr|%o StateCompact|%t StateLong|%T StateComplete Reason|%E TimeStamp|%H
                CPUs|%c CPUsState|%C Memory|%m AllocMem Gres|%G GresUsed"""),
            honored("Features|%f features_act|%b", str, "the node's capabilities"),
            honored("Version|%v", str, "the agent's version"),
            honored("Sockets|%X Cores|%Y Threads|%Z SocketCoreThread|%z", str, "each CPU counts as a socket"),
            ignored("FreeMem|%e CPUsLoad|%O", "it is N/A here; `AllocMem` and `CPUsState` show what is allocated"),
            ignored(
                """MaxCPUsPerNode|%B Size|%s Disk|%d Groups|%g AllocNodes|%S OverSubscribe|%h Root|%r PreemptMode|%M
                PriorityJobFactor|%I PriorityTier|Priority|%p Weight|%w User|%u UserLong|%U Cluster|%V Comment Extra
                Port""",
                "rmctl has no such value, and prints a placeholder",
            ),
        )
    },
)
