"""The effect kinds of the built-in controllers. Their names are stored, so they never change."""

from __future__ import annotations

from typing import Final, Literal

Trait = Literal["assigns", "runs", "slots", "copy", "routine"]
"""
assigns: it sends a job's spec to the node that was chosen for it, which accepts or rejects the job.
runs: once it has been sent, the job's process may be running.
slots: it addresses several of an array's slots instead of one instance.
copy: it acts on a copy of a volume, and is named after its request in `copy_requests`.
routine: it is too frequent for events, and its owner deletes each record once it has seen the outcome.
"""
TRAITS: Final[dict[str, frozenset[Trait]]] = {}


def _declare(name: str, *traits: Trait) -> str:
    TRAITS[name] = frozenset(traits)
    return name


def _with(trait: Trait) -> frozenset[str]:
    return frozenset(name for name, traits in TRAITS.items() if trait in traits)


# Starting and stopping jobs. A start in two phases first reserves capacity and ports, and then runs the process.
START_JOB: Final = _declare("StartJob", "assigns", "runs")
PREPARE_JOB: Final = _declare("PrepareJob", "assigns")
START_PREPARED_JOB: Final = _declare("StartPreparedJob", "runs")
START_SLOTS: Final = _declare("StartSlots", "assigns", "runs", "slots", "routine")
RUN_TASKS: Final = _declare("RunTasks", "slots", "routine")
STOP_JOB: Final = _declare("StopJob")

# Changing a running instance.
SIGNAL_JOB: Final = _declare("SignalJob")
SET_TIME_LIMIT: Final = _declare("SetTimeLimit")
WRITE_FILES: Final = _declare("WriteFiles")

# Preparing an update. The agent responds with `Deferred` until it has the image, could execute the program, or has seen
# the probes pass.
PULL_IMAGE: Final = _declare("PullImage")
CHECK_PROGRAM: Final = _declare("CheckProgram")
TRY_PROBES: Final = _declare("TryProbes")

# A handover, in which one instance of a job takes over another's output.
PAUSE_OUTPUT: Final = _declare("PauseOutput")
APPLY_POSITION: Final = _declare("ApplyPosition")
RESUME_OUTPUT: Final = _declare("ResumeOutput")

# Volumes.
FILL_COPY: Final = _declare("FillCopy", "copy")
_declare("SetCopy", "copy")
_declare("CheckCopy", "copy")
_declare("InspectCopy", "copy")
_declare("RemoveCopy", "copy")
_declare("BackUp", "copy")
_declare("ListBackups", "copy")

# Cloud instances.
RUN_MACHINE: Final = _declare("RunMachine")
CHECK_MACHINE: Final = _declare("CheckMachine")
TERMINATE_MACHINE: Final = _declare("TerminateMachine")
SAVE_RESULTS: Final = _declare("SaveResults")
TERMINATE: Final = _declare("Terminate")  # recorded only by 0.1.0, without a region or an attempt number

# Floating and elastic addresses.
SET_RANK: Final = _declare("SetRank")
ASSOCIATE_ADDRESS: Final = _declare("AssociateAddress", "routine")

# Spread networks, and ports that only the edge may reach.
SET_LINKS: Final = _declare("SetLinks", "routine")

# Certificates.
REGISTER_ACCOUNT: Final = _declare("RegisterAccount")
OPEN_ORDER: Final = _declare("OpenOrder")
FINISH_ORDER: Final = _declare("FinishOrder")
IMPORT_CERTIFICATE: Final = _declare("ImportCertificate")

# Alerts.
SEND_MESSAGE: Final = _declare("SendMessage")

ASSIGNMENTS: Final = _with("assigns")
PROCESS_STARTS: Final = _with("runs")
STARTS: Final = ASSIGNMENTS | PROCESS_STARTS
"""Every step of a start."""
SLOT_COMMANDS: Final = _with("slots")
INSTANCE_STARTS: Final = ASSIGNMENTS - SLOT_COMMANDS
"""The starts whose request has one `instance` and its `spec`."""
COPY_EFFECTS: Final = _with("copy")
ROUTINE_KINDS: Final = _with("routine")
