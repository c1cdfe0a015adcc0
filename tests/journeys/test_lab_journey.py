"""A lab's everyday stories, with real Unix accounts on two machines that each have four GPUs of the fake NVML."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from typing import Any

from tests.support.journeys import MARKS, Journey, a_journey
from tests.support.lab import GPU_MAJOR
from tests.support.nvml_library import build

pytestmark = MARKS
GUIDE = "shared-machines.md"
SMALL = "--cpu 0.1 --memory 200"
PREPARE = f"""set -e
groupadd --gid 3000 lab
uid=3000
for user in ana ben cy dee; do
    useradd --uid $((uid += 1)) --user-group --groups lab --create-home --shell /bin/bash $user
    mount --bind /srv/shared/$user /home/$user
    mount -o remount,bind,rw /home/$user
    chown $user: /home/$user
done
printf '127.0.0.1 localhost\\n10.77.0.1 a\\n10.77.0.2 b\\n' >/etc/hosts
for minor in 0 1 2 3; do mknod -m 666 /dev/nvidia$minor c {GPU_MAJOR} $minor; done
mkdir /etc/systemd/system/rmctl-.service.d
printf '[Service]\\nEnvironment=LD_LIBRARY_PATH=/srv/shared/nvml FAKE_NVML=/srv/shared/nvml/%%l\\n' \\
    >/etc/systemd/system/rmctl-.service.d/nvml.conf
"""
SLOW_MODEL = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: model}
spec:
  jobs:
    - jobName: serve
      command: [sh, -c, 'test ! -e ~/loaded || sleep 130; touch ~/loaded "$RM_JOB_DIR/ready"; exec sleep 9999']
      migrationStrategy: overlap
      readiness: {exec: [sh, -c, 'test -e "$RM_JOB_DIR/ready"'], graceSeconds: 900}
      requirements: {requiredCapacity: 0.1, devices: [{class: gpu, count: 1}]}
"""


@dataclass(frozen=True)
class Lab:
    journey: Journey

    def run(self, user: str, script: str, code: int = 0) -> str:
        """The admin `ops` works on the laptop, and members on the server's machine."""
        machine = "laptop" if user == "ops" else "a"
        result = self.journey.run(f"export TZ=CET-1; {script}", code=code, user=user, machine=machine)
        return result.out + result.err

    def eventually(self, user: str, command: str, text: str) -> str:
        return self.run(
            user, f"""for _ in $(seq 40); do {command} | grep -F '{text}' && exit; sleep 3; done; {command}; false"""
        )

    def status(self, user: str, name: str) -> dict[str, Any]:
        return json.loads(self.journey.site["a"].ok(user, f"rmctl get {name} -o json"))["status"]

    def start(self, user: str, name: str, flags: str) -> None:
        self.run(user, f"rmctl run --detach --name {name} {SMALL} {flags} -- sleep 9999; rmctl wait job/{name}/run")

    def set_gpus(self, node: str, *lines: str, count: int = 4) -> None:
        cards = [f"card {gpu(node, n)} 00000000:{n + 1}A:00.0 81559 NVIDIA H100 80GB HBM3" for n in range(count)]
        draft = self.journey.site.shared / "nvml" / "draft"
        draft.write_text("".join(f"{line}\n" for line in (*cards, *lines)))
        draft.replace(draft.with_name(node))


def gpu(node: str, number: int) -> str:
    return f"GPU-000000{node}{number}-aaaa-bbbb-cccc-0123456789ab"


def test_a_lab_shares_its_gpus() -> None:
    with a_journey("a", "b") as journey:
        lab = set_up(journey)
        for story in STORIES:
            story(lab)


def set_up(journey: Journey) -> Lab:
    lab = Lab(journey)
    for name in ("ana", "ben", "cy", "dee", "nvml"):
        (journey.site.shared / name).mkdir()
    build(journey.site.shared / "nvml")
    for node in ("a", "b"):
        lab.set_gpus(node)
        journey.site[node].ok("root", PREPARE)
    journey.follow(GUIDE, "Set up a cluster")
    for member in ("ben", "cy", "dee"):
        lab.run(member, "rmctl login")
    return lab


def booking(lab: Lab) -> None:
    assert "fitting shard 3" in lab.journey.follow(GUIDE, "Submit a script")
    assert "reservation/paper booked on" in lab.journey.follow(GUIDE, "Book GPUs")
    assert "maxDurationSeconds" in lab.run("ana", "! rmctl reserve --gpus 1 --for 4d")
    lab.run("ops", "rmctl cordon b")
    assert " CET until " in lab.run("ana", "rmctl reserve tue --gpus H100:4 --for 1h")


def who_has_the_gpus(lab: Lab) -> None:
    assert lab.run("ben", "rmctl get reservations -A --no-headers").split()[:5] == [
        "user--ana",
        "tue",
        "default",
        "a",
        "4",
    ]
    for change in ("delete reservation/tue", "reserve tue --gpus 1 --for 1h", "reserve tue --gpus 4 --for 1m"):
        assert "may not" in lab.run("ben", f"! rmctl -n user--ana {change}")


def the_earliest_start(lab: Lab) -> None:
    refusal = lab.run("ben", "rmctl reserve --gpus 2 --start now+10minutes --for 1h --dry-run", code=6)
    assert "the next free window starts at" in refusal


def a_no_show(lab: Lab) -> None:
    lab.start("ben", "spot", "--gpus 4 --preemptible")
    assert "borrowing" in lab.run("ben", "rmctl why spot/run")


def using(lab: Lab) -> None:
    submitted = time.monotonic()
    lab.start("ana", "fit", "--gpus 2 --time 30m")
    print(f"the holder had the borrowed GPUs back after {time.monotonic() - submitted:.1f} s")
    lab.run("ben", "rmctl delete bundle/spot")
    lab.run("ana", "sbatch --wait --gpus=1 --time=5 --wrap true; salloc --gpus=1 --time=5 true")


def sharing(lab: Lab) -> None:
    lab.run("ana", "rmctl reserve tue --gpus H100:4 --for 1h --share ben")
    assert "ben" in lab.run("ben", f"rmctl run {SMALL} --gpus 2 --time 5m --reservation user--ana/tue -- id -un")


def a_server_restart(lab: Lab) -> None:
    instance = lab.status("ana", "job/fit/run")["instanceId"]
    lab.journey.site["a"].ok("root", "systemctl restart rmctl-server && rmctl server status --wait")
    lab.run("ana", "rmctl wait reservation/tue job/fit/run")
    assert lab.status("ana", "job/fit/run")["instanceId"] == instance


def extending(lab: Lab) -> None:
    lab.run("ops", "rmctl reserve wed --user ben --gpus 4 --start now+70minutes --for 1h")
    assert "cannot be moved" in lab.run("ana", "rmctl extend reservation/tue 2h", code=6)
    lab.run("ops", "rmctl uncordon b")
    assert "booked on a" in lab.run("ana", "rmctl extend reservation/tue 2h")
    assert "is booked on b" in lab.run("ben", "rmctl get reservation/wed")
    assert "replaces ana's" in lab.run("ops", "rmctl reserve tue --user ana --gpus H100:4 --for 3h --yes")


def an_idle_job(lab: Lab) -> None:
    lab.eventually("ana", "rmctl top jobs", "a GPU idle for")


def ending_early(lab: Lab) -> None:
    lab.run("ops", "rmctl reserve class --gpus 4 --start now+150minutes --for 1h --for-project")
    lab.run("ben", f"rmctl delete reservation/wed; rmctl run --detach --name next {SMALL} --gpus 1 --node b -- true")
    assert "its time limit was" in lab.run("ben", "rmctl why next/run")
    lab.run("ops", "rmctl delete reservation/class")
    lab.run("ben", "rmctl wait bundle/next --for=completed")
    lab.run("ana", "rmctl delete bundle/fit reservation/tue")


def a_deadline(lab: Lab) -> None:
    lab.run("ana", "rmctl reserve short --gpus 4 --for 50s")
    node = lab.status("ana", "reservation/short")["allocations"][0]["node"]
    lab.run("ben", f"rmctl run --detach --name rival {SMALL} --gpus 1 --node {node} -- true")
    script = 'trap "echo checkpoint" USR1; while :; do sleep 1; done'
    flags = "--wait --gpus=4 --time=120 --signal=B:USR1@10 --output=cut.out"
    output = lab.run("ana", f"! sbatch {flags} --wrap '{script}'; cat cut.out")
    assert "reservation/short ends at" in output
    assert output.count("checkpoint") == 1
    lab.run("ben", "rmctl wait bundle/rival --for=completed")


def the_last_minute_of_a_shared_booking(lab: Lab) -> None:
    lab.start("ben", "busy", "--gpus 4 --node a")
    lab.run("ana", "rmctl reserve sem --gpus 4 --for 70s")
    lab.run("cy", "sbatch --gpus=4 --time=10:00:00 --wrap 'sleep 9999'")
    lab.run("dee", "sbatch --gpus=1 --time=8:00:00 --wrap 'sleep 9999'")
    lab.run("ana", """rmctl patch reservation/sem --patch '{"spec": {"sharedWith": ["user--dee"]}}'""")
    lab.eventually("cy", "squeue --me -h -o %T", "RUNNING")
    assert lab.run("dee", "squeue --me -h -o %T").split() == ["PENDING"]
    for member in ("dee", "cy"):
        lab.run(member, f"scancel --user {member}")


def a_released_no_show(lab: Lab) -> None:
    def release_after(seconds: int | None) -> None:
        patch = {"spec": {"queue": {"memberReservations": {"maxUnusedSeconds": seconds}}}}
        lab.run("ops", f"rmctl patch pool/default --patch '{json.dumps(patch)}'")

    lab.run("ana", "rmctl reserve idle --gpus 4 --for 1d")
    lab.run("cy", f"rmctl run --detach --name test {SMALL} --gpus 1 --time 10m -- true")
    assert "--preemptible" in lab.run("cy", "rmctl why test/run")
    lab.eventually("cy", "rmctl get reservations -A", "unused for")
    release_after(20)
    lab.eventually("ana", "rmctl events --for reservation/idle", "unless a job uses it")
    lab.run("cy", "rmctl wait bundle/test --for=completed")
    assert "no job had used it" in lab.run("ana", "rmctl get reservation/idle -o wide")
    release_after(None)


def an_outside_process(lab: Lab) -> None:
    lab.set_gpus("b", "process 0 1 98 79000")
    lab.eventually("ana", "rmctl top nodes", "1 in foreign use")
    assert gpu("b", 0) not in lab.run("ana", f"rmctl run {SMALL} --gpus 3 --node b -- printenv RM_DEVICES")
    lab.start("ana", "all", "--gpus 4 --node b")
    assert f"a foreign process is filling its GPU {gpu('b', 0)}" in lab.eventually("ana", "rmctl top jobs", " 0 gpu")
    lab.run("ana", "rmctl delete bundle/all")


def a_failed_gpu(lab: Lab) -> None:
    """The GPU belongs to a booking, the other node is busy, and a job is queued for it."""
    assert "booked on b" in lab.run("ana", "rmctl reserve exam --gpus 4 --for 1h")
    lab.run("dee", "sbatch --gpus=1 --time=20:00:00 --wrap 'sleep 9999'")
    lab.set_gpus("b", count=3)
    lab.journey.site["b"].ok("root", "systemctl restart rmctl-agent")
    lab.eventually("ops", "rmctl get nodes --problems -o wide", f"{gpu('b', 3)} is missing")
    lab.eventually("cy", "rmctl get reservations -A", "3 of 4")
    assert f"{gpu('b', 3)} on b has failed" in lab.run("ana", "rmctl why reservation/exam")
    assert "exam" in lab.run("ops", "rmctl get reservations -A --problems")
    lab.run("ben", "rmctl delete bundle/busy")
    lab.eventually("ana", "rmctl get reservation/exam -o wide", "is active on a")
    lab.run("dee", "scancel --user dee")
    lab.run("ana", "rmctl delete reservation/exam")
    lab.run("ops", lab.run("ops", "rmctl why node/b").split("`")[1])
    lab.eventually("ops", "rmctl get node/b", "Connected")


def maintenance(lab: Lab) -> None:
    lab.start("ana", "long", "--node b --time 3h")
    assert "long/primary/run" in lab.run("ops", "rmctl drain b --at now+2hours --dry-run", code=6)
    lab.run("ana", "rmctl delete bundle/long")
    lab.run("ops", "rmctl drain b --at now+2hours --until now+4hours")
    lab.run("cy", "rmctl reserve day --gpus 4 --start now+5hours --for 1h")
    assert "booked on b" in lab.run("dee", "rmctl reserve day --gpus 3 --start now+5hours --for 1h")
    for member in ("cy", "dee"):
        lab.run(member, "rmctl delete reservation/day")
    assert "(maintenance)" in lab.run("ben", "rmctl get reservations -A")
    lab.run("ben", f"rmctl run {SMALL} --node b --time 1h -- true")
    assert "scheduled for maintenance" in lab.run("ben", f"rmctl run {SMALL} --node b --timeout 3s -- true", code=7)
    assert "this replaces the drain" in lab.run("ops", "rmctl drain b --dry-run")
    lab.run("ops", "rmctl drain b --at now+10; rmctl wait drain/b; rmctl uncordon b")


def a_slow_model(lab: Lab) -> None:
    lab.run("ops", """rmctl patch pool/default --patch '{"spec": {"queue": {"maxTimeSeconds": null}}}'""")
    lab.journey.run("rmctl apply -f - --wait", SLOW_MODEL, user="ana", machine="a")
    node = lab.status("ana", "job/model/serve")["node"]
    lab.run("ops", f"rmctl drain {node} --timeout 4m")
    assert lab.status("ana", "job/model/serve")["node"] != node


STORIES = (
    booking,
    who_has_the_gpus,
    the_earliest_start,
    a_no_show,
    using,
    sharing,
    a_server_restart,
    extending,
    an_idle_job,
    ending_early,
    a_deadline,
    the_last_minute_of_a_shared_booking,
    a_released_no_show,
    an_outside_process,
    a_failed_gpu,
    maintenance,
    a_slow_model,
)
"""Each begins where the previous one has left the lab."""
