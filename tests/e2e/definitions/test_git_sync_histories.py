"""Random histories of commits to two syncs of one repository, on a real server that is killed along the way."""

import json
import random
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support import postgres
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerFleet, a_container_node
from tests.support.git_server import a_served_repository
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
SYNCS = ("prod", "tools")
CHANGES = ("add", "edit", "rename", "move", "remove")
KILL_POINTS = ("never", "before the syncs", "between the syncs", "after the syncs")


@dataclass(frozen=True)
class App:
    """`job` outlives a rename. An app with data appends to a file in its volume whenever it starts."""

    job: str
    sync: str
    has_data: bool
    version: int = 1

    def manifest(self, name):
        entry = {"jobName": self.job, "command": ["sleep", "3000"], "env": {"VERSION": str(self.version)}}
        spec = {"jobs": [entry]}
        entry["requirements"] = {"requiredCapacity": 0.01}
        entry["stopGraceSeconds"] = 0
        if self.has_data:
            entry["command"] = ["sh", "-c", "echo $VERSION >>/data/starts; exec sleep 3000"]
            entry |= {"image": IMAGE, "container": {"network": "host", "volumes": {"/data": "data"}}}
            spec["volumes"] = ["data"]
        return {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}


class History:
    def __init__(self, fleet, repository, flags, seed):
        self.fleet, self.repository, self.flags = fleet, repository, flags
        self.random = random.Random(seed)
        self.numbers = count(1)
        self.apps = {}
        self.waiting = {}
        """The apps with data whose manifests are gone, and which must keep running."""
        self.versions = defaultdict(set)
        """The versions that each bundle has run."""
        self.server = fleet.server(*flags)

    def rmctl(self, *args, stdin=""):
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out

    def items(self, kind):
        return json.loads(self.rmctl("get", kind, "-o", "json"))["items"]

    def change(self, verb):
        """Each directory keeps at least one manifest, since an empty one prunes nothing."""
        movable = [name for name in self.apps if not name.startswith("anchor") and name in self.deployable()]
        if verb == "add" or not movable:
            number = next(self.numbers)
            self.apps[f"app-{number}"] = App(f"job-{number}", self.random.choice(SYNCS), self.random.random() < 0.4)
            return
        name = self.random.choice(movable)
        app = self.apps.pop(name)
        if verb == "edit":
            self.apps[name] = replace(app, version=app.version + 1)
        elif verb == "move":
            self.apps[name] = replace(app, sync=SYNCS[1 - SYNCS.index(app.sync)])
        elif verb == "rename":
            self.apps[f"app-{next(self.numbers)}"] = app

    def deployable(self):
        """A new bundle waits while one with the same job names does, because it may be the same one renamed."""
        held = {(app.sync, app.job) for app in self.waiting.values()}
        return {name: app for name, app in self.apps.items() if (app.sync, app.job) not in held}

    def files(self, apps):
        return {f"{app.sync}/{name}.json": app.manifest(name) for name, app in apps.items()}

    def kill_server(self):
        self.server.popen.kill()
        self.server.popen.wait()
        self.server = self.fleet.server(*self.flags)

    def running(self):
        """Return each ready job's version and PID, by its bundle."""
        jobs = {}
        for job in self.items("jobs"):
            ready = [each for each in job["status"].get("conditions", ()) if each["type"] == "Ready"]
            is_current = [(each["status"], each["observedGeneration"]) for each in ready] == [
                ("True", job["metadata"]["generation"])
            ]
            version = int(job["spec"]["env"]["VERSION"]) if is_current else None
            jobs[job["spec"]["bundle"]] = (version, job["status"].get("pid"))
        return jobs

    def settle(self, commit):
        wanted = {**self.deployable(), **self.waiting}
        until(
            lambda: [sync["status"] for sync in self.items("git-sync")],
            lambda seen: [each.get("commit") for each in seen] == [commit] * 2,
        )

        def owners():
            metadata = (bundle["metadata"] for bundle in self.items("bundles"))
            return {each["name"]: [ref["name"] for ref in each.get("ownerReferences", ())] for each in metadata}

        until(owners, lambda seen: seen == {name: [app.sync] for name, app in wanted.items()})
        versions = {name: app.version for name, app in wanted.items()}
        for name, version in versions.items():
            self.versions[name].add(version)
        return until(self.running, lambda jobs: {name: version for name, (version, _) in jobs.items()} == versions)

    def plan(self, number):
        names = [f"git-sync/{sync}" for sync in SYNCS]
        result = json.loads(self.rmctl("plan", *names, "--set", f"ref=refs/pull/{number}/head", "-o", "json"))
        bundles = [item for item in (*result["items"], *result.get("pruned", ())) if item["kind"] == "bundle"]
        return {
            "created": {item["name"] for item in bundles if item["outcome"] == "created"},
            "pruned": {item["name"] for item in bundles if item["outcome"] == "pruned"},
            "restarted": {item["name"] for item in bundles if item.get("restarts")},
        }

    def step(self, number, before):
        old = dict(self.apps)
        verbs = [self.random.choice(CHANGES) for _ in range(self.random.randint(1, 3))]
        for verb in verbs:
            self.change(verb)
        self.waiting |= {name: app for name, app in old.items() if app.has_data and name in before.keys() - self.apps}
        kill_point = self.random.choice(KILL_POINTS)
        print(f"commit {number}: {verbs}, killed {kill_point}")
        commit = self.repository.propose(number, dict.fromkeys(self.files(old)) | self.files(self.apps))
        planned = self.plan(number)

        self.repository.git("merge", "--quiet", "--ff-only", commit)
        for point, sync in zip(KILL_POINTS[1:], (*self.random.sample(SYNCS, 2), None), strict=True):
            if point == kill_point:
                self.kill_server()
            if sync is not None:
                self.rmctl("reconcile", f"git-sync/{sync}")
        after = self.settle(commit)

        restarted = {name for name in before.keys() & after.keys() if before[name][1] != after[name][1]}
        assert restarted == {name for name in before.keys() & after.keys() if before[name][0] != after[name][0]}
        assert planned == {
            "created": after.keys() - before.keys(),
            "pruned": before.keys() - after.keys(),
            "restarted": restarted,
        }
        return after

    def check_data(self):
        """Each version started once, and found what the earlier ones had written."""
        for name, app in (self.deployable() | self.waiting).items():
            if app.has_data:
                starts = self.rmctl("exec", f"{name}/{app.job}", "--", "cat", "/data/starts")
                assert list(map(int, starts.split())) == sorted(self.versions[name])


def follow_history(tmp_path, seed, commits, *flags):
    with ExitStack() as stack:
        fleet = ContainerFleet(Path(stack.enter_context(TemporaryDirectory(prefix="rmctl-"))), stack)
        node = stack.enter_context(a_container_node())
        stack.callback(fleet.end)
        repository = stack.enter_context(a_served_repository(tmp_path))
        history = History(fleet, repository, flags, seed)
        fleet.agent("one", "--no-gpus", host=node)
        history.apps = {f"anchor-{sync}": App(sync, sync, has_data=False) for sync in SYNCS}
        for _ in range(3):
            history.change("add")
        commit = repository.commit(history.files(history.apps))
        for sync in SYNCS:
            spec = {"url": repository.url, "directory": sync}
            document = {"apiVersion": "rmctl/v1", "kind": "git-sync", "metadata": {"name": sync}, "spec": spec}
            history.rmctl("apply", "-f", "-", stdin=json.dumps(document))
        jobs = history.settle(commit)
        for number in range(1, commits + 1):
            jobs = history.step(number, jobs)
        history.check_data()


def test_a_short_history(tmp_path):
    follow_history(tmp_path, seed=1, commits=4)


@pytest.mark.night
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(2, 6))
def test_a_long_history(tmp_path, seed):
    follow_history(tmp_path, seed, commits=12)


@pytest.mark.night
@pytest.mark.timeout(900)
@pytest.mark.needs("postgres")
@pytest.mark.parametrize("seed", range(6, 8))
def test_a_long_history_on_postgresql(tmp_path, seed):
    follow_history(tmp_path, seed, 12, "--store", postgres.shared().create())
