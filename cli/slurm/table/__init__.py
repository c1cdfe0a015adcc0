"""What every option and format field of Slurm's commands means here, with one module per command.

Each has a `Syntax` under the command's name in upper case.
Parsing, warnings, `--help` and docs/reference/slurm-options.md derive from these rows; `rows.py` explains their form.
"""
