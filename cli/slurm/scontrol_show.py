"""`scontrol show`: jobs, nodes and partitions as records of `Name=value`, and host lists."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.manifests.one_off import KEEP_SECONDS
from rmctl.cli.output.terminal import out_lines, safe
from rmctl.cli.slurm import sacct, squeue, values
from rmctl.cli.slurm.allocation import CLUSTER_NAME, MAX_TASKS, format_hosts
from rmctl.cli.slurm.formats import NULL, duration, instant, number
from rmctl.cli.slurm.job_views import JobReader, JobView
from rmctl.cli.slurm.jobs import get_jobs, list_jobs
from rmctl.cli.slurm.node_views import SlurmNodeView, max_time_seconds, nodes_of, tres
from rmctl.cli.slurm.partitions import Partition, fetch_partitions, host_order
from rmctl.cli.slurm.table.scontrol import complete

Record = Sequence[Mapping[str, object]]
"""Its lines."""

FROM_SACCT = """JobId=JobID JobIDRaw JobName UserId=User Account Partition JobState=State Reason ExitCode
    RunTime=Elapsed TimeLimit Start End NumNodes=NNodes AllocCPUS NodeList""".split()
FROM_SQUEUE = """SubmitTime StartTime EndTime Restarts=RestartCnt NumCPUs MinMemoryNode=MinMemory TRES=tres-alloc
    TresPerNode=tres-per-node BatchHost""".split()
PRIVATE = """Priority=PriorityLong Nice QOS Dependency NumTasks CPUs/Task=cpus-per-task Features=Feature Comment Command
    WorkDir StdErr StdIn StdOut""".split()
"""`Shown=Field` renames a field. These are left out for jobs outside the caller's projects."""
NODE_STATES = {
    "down": "DOWN+NOT_RESPONDING",
    "drng": "MIXED+DRAIN",
    "drain": "IDLE+DRAIN",
    "alloc": "ALLOCATED",
    "mix": "MIXED",
    "idle": "IDLE",
}


def show(session: Session, entity: str, words: Sequence[str], *, is_one_line: bool) -> None:
    entity, _, first = entity.partition("=")
    argument = ",".join(filter(None, [first, *words]))
    records: Iterable[Record] = ()
    match complete("show", entity):
        case "hostnames":
            out_lines(map(safe, _hosts(argument or os.environ.get("SLURM_JOB_NODELIST", ""))))
        case "hostlist":
            out_lines([safe(format_hosts(_hosts(argument)))])
        case "hostlistsorted":
            names = sorted(_hosts(argument), key=host_order)
            out_lines([safe(format_hosts(names))])
        case "config":
            age = f"{KEEP_SECONDS:.0f} sec"
            settings = {"ClusterName": CLUSTER_NAME, "MaxArraySize": MAX_TASKS, "MinJobAge": age}
            out_lines(f"{name:23} = {value}" for name, value in settings.items())
        case "jobs":
            jobs = get_jobs(session, argument.lower()) if argument else list_jobs(session, {"ended": "false"})
            reader = JobReader(session)
            records = (_job(JobView(job, reader)) for job in jobs)
            out_lines([] if jobs else ["No jobs in the system"])
        case "nodes":
            nodes = {node.name: node for partition in fetch_partitions(session) for node in nodes_of(partition)}
            records = [_node(nodes[name]) for name in _known("Node", values.hosts(argument), nodes)]
        case _:
            partitions = {partition.name: partition for partition in fetch_partitions(session)}
            names = _known("Partition", argument.split(",") if argument else [], partitions)
            records = [_partition(partitions[name]) for name in names]
    for record in records:
        lines = [safe(" ".join(f"{name}={value}" for name, value in line.items())) for line in record]
        out_lines([" ".join(lines)] if is_one_line else ["\n   ".join(lines), ""])


def _hosts(text: str) -> list[str]:
    if not (names := values.hosts(text)):
        raise CliError("the host list is empty")
    return names


def _known(kind: str, names: list[str], existing: Mapping[str, object]) -> list[str]:
    """Return the names, or all existing ones if there are none."""
    if unknown := [name for name in names if name not in existing]:
        raise CliError(f"{kind} {unknown[0]} not found")
    return names or list(existing)


def _job(view: JobView) -> Record:
    """Each field has its own line, as in 0.3.0, whose fields come first."""
    fields = {word.partition("=")[0]: sacct.COLUMNS[word.rpartition("=")[2]].read(view) for word in FROM_SACCT}
    if view.job.tasks:
        fields |= {"ArrayJobId": view.job.base_id, "ArrayTaskId": view.task_ids}
    for word in FROM_SQUEUE + PRIVATE if view.details else FROM_SQUEUE:
        fields[word.partition("=")[0]] = squeue.FIELDS[word.rpartition("=")[2]].read(view)
    fields |= {"StartTime": instant(view.start_at), "EndTime": instant(view.end_at)}
    return [{name: value} for name, value in fields.items()]


def _node(node: SlurmNodeView) -> Record:
    since = node.unavailable_since
    reason = f"{node.reason} [{instant(since)}]" if since else node.reason
    return [
        {"NodeName": node.name},
        {
            "CPUAlloc": number(node.amount("vcpu", "reserved")),
            "CPUEfctv": number(node.amount("vcpu")),
            "CPUTot": number(node.amount("vcpu", "total")),
        },
        {"AvailableFeatures": node.features},
        {"ActiveFeatures": node.features},
        {"Gres": node.gres()},
        {"GresUsed": node.gres(used=True)},
        {"NodeAddr": node.address, "NodeHostName": node.name, "Version": node.version},
        {"RealMemory": int(node.amount("memory")), "AllocMem": int(node.amount("memory", "reserved"))},
        {"State": NODE_STATES[node.state]},
        {"Partitions": node.partition.name},
        {"CfgTRES": tres([node])},
        {"AllocTRES": tres([node], used=True)},
        *([{"Reason": reason}] if node.reason else []),
    ]


def _partition(partition: Partition) -> Record:
    nodes, limit = nodes_of(partition), max_time_seconds(partition)
    memory = (partition.spec.get("queue") or {}).get("memoryMiBPerVcpu")
    cpus = sum(node.amount("vcpu") for node in nodes)
    return [
        {"PartitionName": partition.name},
        {"Default": "YES" if partition.is_default else "NO"},
        {"DefaultTime": duration(limit, unlimited="NONE")},
        {"MaxNodes": "UNLIMITED", "MaxTime": duration(limit)},
        {"Nodes": format_hosts([node.name for node in nodes]) or NULL},
        {"State": "UP", "TotalCPUs": number(cpus), "TotalNodes": len(nodes)},
        {"DefMemPerCPU": memory} if memory else {"DefMemPerNode": "UNLIMITED"},
        {"TRES": tres(nodes, counted=True)},
    ]
