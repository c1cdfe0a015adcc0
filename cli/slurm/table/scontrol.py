"""The options and subcommands of `scontrol`, the entities of `show`, and the settings of `update`."""

from __future__ import annotations

from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.listing import NO_RESERVATIONS, ONE_CLUSTER, OWN_ONLY, QUIET
from rmctl.cli.slurm.table.rows import honored, ignored, refused

COMMANDS = (
    "show job|node|partition [NAME] | show hostnames|hostlist [LIST] | show config | hold|release|requeue ID | "
    "update JobId=ID SETTING=VALUE... | write batch_script ID [FILE] | ping"
)
SCONTROL = Syntax(
    "scontrol",
    COMMANDS,
    (
        honored("o,oneliner h,help usage V,version"),
        ignored("a,all hide F,future", "no partition or node is hidden"),
        ignored("M,clusters|cluster= federation local sibling", ONE_CLUSTER),
        ignored("d,details v,verbose", QUIET),
        ignored("Q,quiet", "only errors are printed anyway"),
        refused("u,uid=", "run the command from that account"),
    ),
    {
        "commands": (
            honored("show update requeue ping version help"),
            honored("hold|uhold release", str, "whole jobs and arrays; the owner can release an operator's hold"),
            honored("write", str, "only `write batch_script`"),
            refused("requeuehold", "use `scontrol hold`, and then `scontrol requeue`"),
            refused("suspend resume", "a running job cannot be paused; use `scontrol requeue`"),
            refused("top", "lower your other jobs with `scontrol update JobId=ID Nice=N`"),
            refused("notify", "use `scancel --signal`"),
            refused("wait_job", "use `rmctl wait bundle/job-ID`"),
            refused("completing", "use `squeue --states=COMPLETING`"),
            refused("listpids pidinfo", "use `rmctl exec job-ID -- ps`"),
            refused("create delete", "use `rmctl reserve`; an operator manages pools with `rmctl apply`"),
            refused("reboot cancel_reboot", "an operator can use `rmctl drain NODE`, and later `rmctl uncordon NODE`"),
            refused("fsdampeningfactor", "an operator can set the pool's `queue` with `rmctl edit pool/NAME`"),
            refused("token", "use `rmctl login`, or ask an admin for a token"),
            refused(
                "abort shutdown takeover reconfigure setdebug setdebugflags schedloglevel errnumstr",
                "there is no slurmctld; see `rmctl server --help`",
            ),
            refused(
                "all details hide oneliner quiet verbose cluster exit quit",
                "there is no interactive mode; pass one command with its options",
            ),
        ),
        "show": (
            honored("jobs|job|jobid", str, f"one field per line; the command, files and priority {OWN_ONLY}"),
            honored("nodes|node|nodename partitions|partition|partitionname config", str, "only what rmctl has"),
            honored("hostnames|hostname hostlist hostlistsorted"),
            refused("reservations|reservation|reservationname", NO_RESERVATIONS),
            refused("steps|step", "steps are not recorded; use `scontrol show job`"),
            refused("assoc_mgr", "`rmctl top projects` shows limits and shares"),
            refused(
                "aliases daemons slurmd frontend topology", "use `scontrol show node` or `rmctl describe node/NAME`"
            ),
            refused("bbstat burstbuffer dwstat federation licenses", "rmctl has none; use `scontrol show partition`"),
        ),
        "update": (
            honored("JobId|Job", str, "one whole job or array"),
            honored("TimeLimit JobName|Name Comment Nice ArrayTaskThrottle"),
            refused("Priority SiteFactor ResetAccrueTime", "use `Nice`, or ask an operator to raise the priority"),
            refused("EndTime", "use `TimeLimit`"),
            refused("StartTime EligibleTime", "use `scontrol hold` and `scontrol release`"),
            refused("NodeName State Reason", "an operator can use `rmctl cordon`, `rmctl drain` or `rmctl uncordon`"),
            refused("PartitionName", "an operator can use `rmctl edit pool/NAME`"),
            refused("Reservation ReservationName", NO_RESERVATIONS),
            refused("StepId FrontendName", "rmctl records neither; use `JobId`"),
            refused(
                """Account AdminComment BurstBuffer Clusters ClusterFeatures Contiguous CoreSpec CPUsPerTask Deadline
                DelayBoot Dependency ExcNodeList Features Gres Licenses MailType MailUser MinCPUsNode MinMemoryCPU
                MinMemoryNode MinTmpDiskNode NodeList NumCPUs NumNodes NumTasks OverSubscribe Partition Prefer QOS
                Reboot ReqCores ReqNodeList ReqNodes ReqProcs ReqSockets ReqThreads Requeue Shared StdOut Switches
                TasksPerNode ThreadSpec TimeMin UserID wait-for-switch WCKey WorkDir""",
                "cancel the job, and submit it again",
            ),
        ),
    },
)


def complete(group: str, word: str) -> str:
    """Return the name that a subcommand or an entity stands for. Raises ValueError if it is unknown or refused."""
    entries = SCONTROL.fields[group].values()
    is_exact = any(word.lower() in (entry.name, *entry.aliases) for entry in entries)
    matches = [entry.name for entry in entries if entry.name.startswith(word.lower())]
    if not is_exact and len(matches) != 1:
        matches = [name for name in matches if name == "show"]  # `sh` is a common habit
    return SCONTROL.field(group, matches[0] if matches and not is_exact else word).name
