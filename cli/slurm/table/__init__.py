"""What every option and format field of Slurm's commands means here, with one module per command.

Parsing, warnings, `--help` and docs/reference/slurm-options.md derive from these rows; `rows.py` explains their form.
"""

COMMANDS = ("sbatch", "srun", "salloc", "squeue", "sinfo", "sacct", "scancel", "scontrol")
"""Each is a module that has a `Syntax` under its own name in upper case."""
