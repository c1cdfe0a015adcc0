"""A gang, for the `batch` profile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


@register(TRAITS, 0.4, excludes=("backup",))
def gang(mix: Mix) -> None:
    """With a fixed port, each member needs its own node."""
    entry = mix.add_entry(
        "train", gang=True, count=mix.pick(2, 2, 3), parameters={"exits": mix.pick(10, 25), "code": 0}
    )
    entry["requirements"]["requiredHostPorts"] = [mix.pick("29500/tcp", "29500+/tcp")]
    entry["requirements"]["onRuntimeFailure"] = mix.pick("avoidSpare", "avoidSpare", "drop")
    if mix.pick(True, False):
        entry["env"] = {"HOSTS": "${job.train.all}"}
    mix.updated.append(entry)


@register(ACTIONS, 8, requires=("gang",))
def end_rank(mix: Mix) -> None:
    """One member is killed, or finishes early."""
    if (running := mix.pick_process(entry="train")) is not None:
        machine, process = running
        machine.end(process, "exited", **mix.pick({"signal": 9}, {"signal": 9}, {"code": 0}))


@register(ACTIONS, 2, requires=("gang",))
def resize_gang(mix: Mix) -> None:
    entry = next(entry for entry in mix.bundle["jobs"] if entry["jobName"] == "train")
    entry["count"] = 5 - entry["count"]
    mix.apply()
