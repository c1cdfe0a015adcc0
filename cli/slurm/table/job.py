"""The rows that `sbatch`, `srun` and `salloc` share, unless a command has its own row for the option."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.table.rows import honored, ignored, refused, warned

RESOURCES = (
    honored("p,partition=", str, "names one pool"),
    honored("N,nodes=", values.node_count, "`2-4` means 2"),
    honored(
        "n,ntasks= ntasks-per-node|tasks-per-node= ntasks-per-gpu|ntasks-per-tres=",
        values.positive,
        "without `--nodes` or `--ntasks-per-node`, the tasks take the fewest nodes that can hold them in equal parts",
    ),
    honored("c,cpus-per-task= cpus-per-gpu=", values.positive, "the job is pinned, and its tasks share its CPUs"),
    honored("mem=", values.mebibytes, "0 requests the memory of the smallest suitable node"),
    honored("mem-per-cpu= mem-per-gpu=", values.mebibytes),
    honored("gres=", values.gres, "only `gpu`; a type is a `gpuModel`, in any case"),
    honored("G,gpus= gpus-per-node= gpus-per-task=", values.gpus, "every node gets the same number"),
    honored("C,constraint=", values.features, "node capabilities, joined by `&`"),
    honored("w,nodelist=", values.node_list, "the job runs only on these nodes: on all, or on `--nodes` of them"),
    honored("F,nodefile=", values.host_file),
    honored("x,exclude=", values.exclusions, "names that match no node are skipped"),
    honored("mincpus=", values.positive),
    ignored(
        "m,distribution=",
        "tasks are numbered node by node; an order that would differ is refused",
        values.distribution,
    ),
    ignored(
        "gpu-bind=",
        "`--gpus-per-task` and `--ntasks-per-gpu` assign the GPUs; a binding that would differ is refused",
        values.gpu_binding,
    ),
    honored("exclusive", str, "reserves whole nodes, but only the GPUs that you request are visible"),
    honored("t,time=", values.time_limit),
)
"""What `read_request` and `fit` read."""

SUBMISSION = (
    honored("J,job-name= comment= D,chdir|workdir="),
    honored("signal=", values.warning, "a signal that would come before the start is sent halfway through"),
    honored(
        "d,dependency=",
        values.dependencies,
        "`afterok`, `afterany` and `singleton`, on up to 64 whole jobs of your project; if one cannot be met, the job "
        "is cancelled. To wait for one task, submit it as an array of its own. `singleton` waits for the jobs that "
        "exist at submission",
    ),
    honored("nice?", values.nice, "lowers the priority, to -1000 at most"),
    honored(
        "q,qos=",
        str,
        "`preemptible` makes the job preemptible, and `normal` is the default; any other is ignored, with a warning",
    ),
    honored("b,begin=", values.begin),
    honored("H,hold"),
    honored("reservation=", str, "waits for it; without this option, your jobs use your reservations too"),
    honored("time-min=", values.time_limit, "lets the limit drop to the pool's maximum, but not to start earlier"),
    warned("L,licenses=", "rmctl does not count licenses"),
)
"""What `submit` reads besides."""

WITHOUT_EFFECT = (
    ignored("A,account= wckey= acctg-freq= profile= mcs-label= extra=", "usage is recorded by project only"),
    ignored("mail-type= mail-user=", "rmctl sends no mail"),
    ignored("M,clusters|cluster=", "there is only one cluster"),
    ignored(
        """hint= threads-per-core= cores-per-socket= sockets-per-node= B,extra-node-info= ntasks-per-core=
        ntasks-per-socket= mem-bind= gres-flags=""",
        "the agent picks whole cores near the job's GPUs where it can",
    ),
    ignored("cpu-freq= gpu-freq= power=", "rmctl leaves clock speeds and power limits alone"),
    ignored(
        "contiguous switches= network= segment= spread-segments consolidate-segments spread-job prefer=",
        "it only ranks nodes that are all suitable",
    ),
    ignored("tmp=", "jobs share the node's temporary space, which is never reserved"),
    ignored("get-user-env?", "a job has your `HOME`, `USER` and exported variables; for more, use `#!/bin/bash -l`"),
    ignored("wait-all-nodes=", "a job always starts on all of its nodes together"),
    ignored("use-min-nodes", "a job always gets the minimum of `--nodes`"),
    ignored("s,oversubscribe", "a job never has to share its CPUs"),
    ignored("delay-boot=", "nodes are never rebooted for a job"),
    ignored("stepmgr", "a job always manages its own steps"),
    ignored("v,verbose", "there is no further detail to print"),
)

UNSUPPORTED = (
    refused("bb= bbf=", "copy the data in the script"),
    refused("container= container-id= container-type=", "run Apptainer in the script"),
    refused("cluster-constraint= resources=", "use `--partition` or `--constraint`"),
    refused("S,core-spec= thread-spec=", "use `--exclusive`, and start fewer threads"),
    refused("O,overcommit", "request fewer tasks, and start the processes in the script"),
    refused("gpus-per-socket=", "use `--gpus-per-node`"),
    refused("tres-per-task= tres-bind=", "use `--cpus-per-task` and `--gpus-per-task`"),
    refused("k,no-kill?", "a job ends when one of its nodes fails; use `--requeue` to run it again"),
    refused("oom-kill-step?", "check the exit code of `srun`"),
    refused("priority=", "use `--nice`, or ask an operator to raise the bundle's priority"),
    refused("resv-ports?", "derive a port from `SLURM_JOB_ID`"),
    refused("deadline=", "use `--time`, and `scancel` the job if it starts too late"),
    refused("reboot", "ask an operator to drain and reboot the node"),
    refused("mem-update=", "a running job keeps its memory; request what it needs with `--mem`"),
    refused("context=", "run the program with `runcon` in the script"),
    refused("uid= gid=", "submit from that account"),
)
