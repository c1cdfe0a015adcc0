"""The options of 0.3.0, whose unique abbreviations keep their meaning beside newer options."""

OPTIONS = {
    "sbatch": """account array chdir comment constraint cpus-per-gpu cpus-per-task dependency error exclude exclusive
        export gpus gpus-per-node gpus-per-task gres job-name licenses mail-type mail-user mem mem-per-cpu mem-per-gpu
        nice no-requeue nodelist nodes ntasks ntasks-per-gpu ntasks-per-node open-mode output parsable partition qos
        requeue signal time wckey wrap""",
    "srun": """cpu-bind cpus-per-gpu cpus-per-task error gpus gres mem nodelist nodes ntasks ntasks-per-node output
        partition pty time unbuffered""",
    "squeue": "format jobs me name noheader partition states user",
    "sinfo": "format noheader",
    "sacct": "allocations allusers clusters endtime format jobs name noheader parsable2 starttime user",
    "scancel": "batch clusters name signal user",
}
