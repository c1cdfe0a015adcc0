"""The options and format fields of `squeue`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.jobs import parse_references, parse_states
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.listing import NO_ACCOUNTS, NO_RESERVATIONS, ONE_CLUSTER, OWN_ONLY, QUIET, users
from rmctl.cli.slurm.table.rows import honored, ignored, refused

SQUEUE = Syntax(
    "squeue",
    "",
    (
        honored("j,jobs|job=", parse_references, "a job that `sbatch` did not submit goes by its bundle's name"),
        honored("u,user|users=", users),
        honored("n,name= p,partition|partitions= S,sort=", values.words),
        honored("t,states|state=", parse_states),
        honored("w,nodelist|nodes=", values.hosts),
        honored("q,qos=", values.words, f"`normal` or `preemptible`; {OWN_ONLY}"),
        honored("start", str, "a start is known for your own jobs, once backfill holds capacity for them"),
        honored("i,iterate=", values.positive),
        honored("o,format= O,Format=", str, "`SQUEUE_FORMAT` and the other variables are not read"),
        honored("l,long r,array array-unique noconvert h,noheader me help usage V,version"),
        ignored("a,all hide", "no partition is hidden"),
        ignored("M,clusters|cluster= federation local sibling", ONE_CLUSTER),
        ignored("P,priority", "a job waits in one partition"),
        ignored("v,verbose", QUIET),
        refused("A,account|accounts=", NO_ACCOUNTS),
        refused("R,reservation=", NO_RESERVATIONS),
        refused("L,licenses=", "rmctl does not count licenses; use `--user` or `--name`"),
        refused("s,steps?", "steps are not recorded; `rmctl top jobs` shows what running jobs use"),
        refused("json yaml", "use `--Format`, or `rmctl get jobs -o json`"),
    ),
    {
        "--format": (
            honored("""JobArrayID|%i JobID|%A ArrayJobID|%F ArrayTaskID|%K Name|%j UserName|%u UserID|%U GroupName|%g
                GroupID|%G Partition|%P Cluster State|%T StateCompact|%t Reason|%r ReasonList|%R exit_code RestartCnt
                SubmitTime|%V StartTime|%S EndTime|%e PendingTime TimeUsed|%M TimeLimit|%l TimeLeft|%L NodeList|%N
                BatchHost|%B NumNodes|%D MaxNodes NumCPUs|%C MaxCPUs tres-alloc|tres StdIn"""),
            honored("MinCPUs|%c MinMemory|%m tres-per-node|gres|%b", str, "per node, however it was requested"),
            honored("PriorityLong|%Q Priority|%p", str, f"the bundle's priority, without age or share; {OWN_ONLY}"),
            honored(
                """SchedNodes|%Y Nice|%y QOS|%q Comment|%k Command|%o WorkDir|%Z StdOut StdErr Dependency|%E Feature|%f
                ReqNodes|%n Requeue NumTasks cpus-per-task OverSubscribe|%h""",
                str,
                OWN_ONLY,
            ),
            ignored(
                """tres-per-job tres-per-task tres-per-socket tres-per-step cpus-per-tres mem-per-tres""",
                "every request is shown per node, in `tres-per-node`, `MinCPUs` and `MinMemory`",
            ),
            ignored(
                """Account|%a Reservation|%v WCKey|%w Licenses|%W MinTmpDisk|%d Contiguous|%O Sockets|%H Cores|%I
                Threads|%J SCT|%z CoreSpec|%X SelectJobInfo|%s ExcNodes|%x AccrueTime admin_comment AllocNodes AllocSID
                AssocID BatchFlag BoardsPerNode BurstBuffer BurstBufferState ClusterFeature Container CPUFreq Deadline
                DelayBoot DerivedEC EligibleTime HetJobID HetJobIDSet HetJobOffset LastSchedEval MCSLabel MinTime
                Network NTPerBoard NTPerCore NTPerNode NTPerSocket Origin OriginRaw PreemptTime Prefer Profile Reboot
                ReqSwitch ResizeTime SiblingsActive SiblingsActiveRaw SiblingsViable SiblingsViableRaw SPerBoard
                system_comment tres-bind tres-freq Wait4Switch""",
                "rmctl has no such value, and prints a placeholder",
            ),
            refused("Nodes ResvPort StepID StepName StepState", "steps are not recorded; use `JobID` or `NodeList`"),
        )
    },
)
