"""A `repository` on a real Gitea, with real Git, and with a real server and agent where a job or a crash matters."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from pathlib import Path

import pytest

from tests.fixtures.forges import real_gitea  # noqa: F401
from tests.support.container_engine import CONTAINER_PROGRAMS
from tests.support.fleet import a_fleet
from tests.support.forge_proxy import EVERY_SIDE, a_killing_proxy
from tests.support.gitea import FORMATTER, FORMATTING, GiteaRepository
from tests.support.repository_trial import RepositoryTrial
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("gitea"), pytest.mark.timeout(1200)]
TIMEOUT_SECONDS = 300
STALLED = 8


@pytest.fixture
def site(gitea):
    return GiteaRepository(gitea)


@pytest.fixture
def trial(site):
    with RepositoryTrial(site.spec, token=site.token) as trial:
        yield trial


def settle(site, trial, expected, ci=True):
    def poll():
        if ci:
            site.run_ci()
        trial.run_for(30)
        assert [number for number in site.merged() if expected[number] != "Merged"] == []
        return trial.reasons()

    until(poll, lambda reasons: reasons == expected, timeout=TIMEOUT_SECONDS)


def poll_until(trial, condition):
    def poll():
        trial.run_for(30)
        return condition()

    until(poll, timeout=TIMEOUT_SECONDS)


def in_a_container(engine):
    """Return the formatting rule with an image of Git and BusyBox, and a user other than root."""
    engine.reset()
    paths = [
        "/usr/bin/git",
        "/bin/busybox",
        *re.findall(r"/\S+", subprocess.check_output(["ldd", "/usr/bin/git"], text=True)),
    ]
    files = {path[1:]: Path(path).read_bytes() for path in paths} | {"bin/sh": b""}
    engine._push(f"{engine.registry}/git:1", files, "--change", 'ENTRYPOINT ["false"]', "--change", "USER 1234")
    return {**FORMATTING, "allowProcess": False, "job": {"image": f"{engine.registry}/git:1", "command": FORMATTER}}


@pytest.mark.parametrize(
    "variant",
    [
        "calm",
        pytest.param("killed", marks=pytest.mark.night),
        pytest.param("container", marks=[pytest.mark.night, pytest.mark.needs(*CONTAINER_PROGRAMS)]),
    ],
)
def test_pull_requests_are_repaired_updated_and_merged_once(site, variant, request):
    repair, engine = FORMATTING, "none"
    if variant == "container":
        podman = request.getfixturevalue("shared_engine")
        repair, engine = in_a_container(podman), f"unix:{podman.socket}"
    plain = site.open()
    untidy = site.open({"src/untidy": "text  \n"})
    moments = list(EVERY_SIDE) if variant == "killed" else []
    listener = socket.create_server(("127.0.0.1", 0))
    with a_fleet() as fleet, a_killing_proxy(site.gitea, listener, moments, lambda: server.kill()) as url:
        settings = fleet.directory / "server.toml"
        settings.write_text("[definitions]\nloadSeconds = 120\nworkers = 2\n")
        server = fleet.server("--config", str(settings)).popen
        assert fleet.rmctl("secret", "set", "forge", "token", stdin=site.token).code == 0
        site.run_ci()
        spec = {**site.spec, "url": f"{url}/{site.name}", "pollSeconds": 5, "repairs": [repair]}
        manifest = {"apiVersion": "rmctl/v1", "kind": "repository", "metadata": {"name": "site"}, "spec": spec}
        applied = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(manifest))
        assert applied.code == 0, applied.err

        def is_merged(number):
            nonlocal server
            if server.poll() is not None:
                server = fleet.server("--config", str(settings)).popen
            site.run_ci()
            code = fleet.rmctl("wait", f"pr/{site.name}#{number}", "--timeout", "5s").code
            assert code != STALLED, fleet.rmctl("describe", f"pr/{site.name}#{number}").out
            return code == 0

        until(lambda: is_merged(plain), timeout=TIMEOUT_SECONDS)
        fleet.agent("a", "--engine", engine)
        until(lambda: is_merged(untidy), timeout=TIMEOUT_SECONDS)

        assert (site.merged(), site.own_commits(untidy), moments) == ([plain, untidy], ["Repair", "Merge"], [])
        described = fleet.rmctl("describe", f"pr/{site.name}#{untidy}").out
        assert described.count("AuditAppended") == 1
        assert re.search(r"approved by reviewer\n.*Repair lint +inherits.*\n.*Merge main into .* inherits", described)
        for path in (*fleet.directory.glob("*.db*"), *fleet.directory.glob("*.log")):
            assert site.token.encode() not in path.read_bytes()


@pytest.mark.night
def test_why_leads_to_the_output_of_a_failed_repair_and_a_corrected_rule_is_tried(site):
    number = site.open({"src/untidy": "text  \n"})
    pull = f"pr/{site.name}#{number}"
    site.run_ci()

    def apply(repair):
        spec = {**site.spec, "pollSeconds": 2, "repairs": [repair]}
        manifest = {"apiVersion": "rmctl/v1", "kind": "repository", "metadata": {"name": "site"}, "spec": spec}
        applied = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(manifest))
        assert applied.code == 0, applied.err

    def why_once_it_says(text):
        return until(lambda: fleet.rmctl("why", pull).out, lambda out: text in out, timeout=TIMEOUT_SECONDS)

    with a_fleet() as fleet:
        settings = fleet.directory / "server.toml"
        settings.write_text("[definitions]\nloadSeconds = 120\nworkers = 2\n")
        fleet.server("--config", str(settings))
        fleet.agent("a", "--engine", "none")
        assert fleet.rmctl("secret", "set", "forge", "token", stdin=site.token).code == 0
        apply({**FORMATTING, "job": {**FORMATTING["job"], "command": ["rufff"]}})
        why = why_once_it_says("could not be repaired")
        assert "succeeded" not in why
        (job,) = re.findall(r"rmctl logs (\S+)", why)
        assert re.search(f"repair:3: failed.*{job.partition('/')[0]}", why)
        logs = fleet.rmctl("logs", job)
        assert "rufff" in logs.out + logs.err

        apply(FORMATTING)
        assert "rmctl logs" not in why_once_it_says("waiting for lint")
        assert site.own_commits(number) == ["Repair"]


@pytest.mark.parametrize("script", ["echo key=$API_KEY >src/agent.conf", pytest.param(":", marks=pytest.mark.night)])
def test_a_repair_is_pushed_only_without_its_key(site, script):
    number, key = site.open({"src/untidy": "text  \n"}), "not-a-real-key-0123456789"
    site.run_ci()
    job = {
        "command": [*FORMATTER[:2], f"{FORMATTER[2]}; {script}"],
        "secretEnv": {"API_KEY": {"secret": "agent", "key": "key"}},
    }
    spec = {**site.spec, "pollSeconds": 2, "repairs": [{**FORMATTING, "job": job}]}
    manifest = {"apiVersion": "rmctl/v1", "kind": "repository", "metadata": {"name": "site"}, "spec": spec}
    with a_fleet() as fleet:
        settings = fleet.directory / "server.toml"
        settings.write_text("[definitions]\nloadSeconds = 120\nworkers = 2\n")
        fleet.server("--config", str(settings))
        fleet.agent("a", "--engine", "none")
        assert fleet.rmctl("secret", "set", "forge", "token", stdin=site.token).code == 0
        assert fleet.rmctl("secret", "set", "agent", "key", stdin=key).code == 0
        assert fleet.rmctl("apply", "-f", "-", stdin=json.dumps(manifest)).code == 0
        expected = "waiting for lint" if script == ":" else 'contains the value of API_KEY: "src/agent.conf"'
        describe = ("describe", f"pr/{site.name}#{number}")
        described = until(lambda: fleet.rmctl(*describe).out, lambda out: expected in out, timeout=TIMEOUT_SECONDS)
        assert key not in described
        assert site.own_commits(number) == (["Repair"] if script == ":" else [])


@pytest.mark.night
def test_of_two_that_pass_alone_and_fail_together_only_one_is_merged(site, trial):
    site.open({"src/a": "port 80\n"})
    site.open({"src/b": "port 80\n"}, approved=False)
    site.open({"src/a": "port 81\n"}, approved=False)
    settle(site, trial, {1: "Merged", 2: "AwaitingApproval", 3: "AwaitingApproval"})
    site.review(2)
    site.review(3)
    settle(site, trial, {1: "Merged", 2: "ChecksFailed", 3: "Conflict"})
    assert site.merged() == [1]


@pytest.mark.night
def test_a_pull_request_that_a_red_base_has_stranded_is_merged_after_the_fix(site, trial):
    site.protect(
        enable_push=True, enable_status_check=True, status_check_contexts=["test"], block_on_outdated_branch=True
    )
    stranded = site.open()
    site.push_to_base({"src/admin": "port 80\nport 80\n"})
    settle(site, trial, {stranded: "BaseFailing"})
    assert "main is failing test" in trial.message("site")
    fix = site.open(approved=False)
    site.force_push(fix, "author", {"src/admin": "port 8080\n"})
    site.review(fix)
    settle(site, trial, {stranded: "Merged", fix: "Merged"})
    assert (site.own_commits(stranded), trial.runs(stranded)) == (["Merge", "Merge"], ())


@pytest.mark.night
def test_a_branch_is_not_merged_with_a_commit_that_was_removed_from_the_base(site, trial):
    site.push_to_base({"leak": "secret\n"})
    number = site.open(approved=False)
    settle(site, trial, {number: "AwaitingApproval"})
    site.review(number)
    site.drop_base_head()
    settle(site, trial, {number: "BaseRewritten"})
    site.force_push(number, "author", {"src/new": "text\n"})
    site.review(number)
    settle(site, trial, {number: "Merged"})
    assert "leak" not in site.git("ls-tree", "--name-only", "main")


@pytest.mark.night
def test_trust_follows_the_account_that_pushed_and_not_the_name_on_a_commit(site, trial):
    site.open({"first": "commit\n", "second": "commit\n"}, "bot", approved=False)
    for _ in range(2):
        site.open(author="bot", approved=False)
    site.push(3, "author")
    site.push(3, "bot")
    settle(site, trial, {1: "Merged", 2: "Merged", 3: "AwaitingApproval"})
    (status,) = (each for each in site.call("bot", "GET", f"/statuses/{site.head(3)}") if each["context"] == "rmctl")
    assert (status["status"], status["description"]) == ("pending", trial.message(3))
    updated_at = trial.get(3).spec["updatedAt"]
    site.review(3, approves=False)
    settle(site, trial, {1: "Merged", 2: "Merged", 3: "ChangesRequested"})
    assert trial.get(3).spec["updatedAt"] > updated_at


@pytest.mark.night
def test_a_bots_force_push_keeps_the_trust_of_a_head_that_rmctl_has_seen_or_made(site, trial):
    numbers = [site.open(author="bot", approved=False) for _ in range(5)]
    twice, updated, after_a_writer, after_an_unseen_push, before_a_writer = numbers
    site.push_to_base({"other": "text\n"})
    for check in ("lint", "test"):
        site.set_status(site.head(updated), check, "success")
    poll_until(trial, lambda: site.own_commits(updated))
    site.push(after_a_writer, "author")
    site.force_push(twice, "bot", {"src/twice": "first\n"})
    poll_until(trial, lambda: site.head(twice) in trial.get(twice).status["trustedHeads"])
    poll_until(trial, lambda: trial.reasons()[after_a_writer] == "AwaitingApproval")
    site.push(after_an_unseen_push, "author")
    for number in numbers:
        site.force_push(number, "bot", {f"src/{number}": "rebased\n"})
    site.push(before_a_writer, "author")
    expected = dict.fromkeys(numbers, "AwaitingApproval") | {twice: "Merged", updated: "Merged"}
    settle(site, trial, expected)

    heads = {number: site.force_push(number, "bot", {f"src/{number}": "again\n"}) for number in numbers[2:]}
    poll_until(trial, lambda: all(trial.get(number).status["headSha"] == heads[number] for number in heads))
    settle(site, trial, expected)


@pytest.mark.night
def test_a_push_a_change_of_base_or_a_removed_label_during_ci_stops_the_merge(site, trial):
    pushed, retargeted, unlabelled = (site.open() for _ in range(3))
    settle(site, trial, dict.fromkeys((1, 2, 3), "AwaitingChecks"), ci=False)
    site.push(pushed, "author")
    site.retarget(retargeted, "sandbox")
    site.retarget(retargeted, "main")
    site.unlabel(unlabelled)
    settle(site, trial, {pushed: "AwaitingApproval", retargeted: "AwaitingApproval", unlabelled: "Cancelled"})
    assert site.merged() == []


@pytest.mark.night
def test_a_fork_is_never_repaired_and_is_updated_only_if_its_author_allows_it(site, trial):
    site.open()
    site.open({"src/untidy": "text \n"}, "outsider")
    site.open(author="outsider", approved=False)
    site.call("outsider", "PATCH", "/pulls/3", allow_maintainer_edit=False)
    settle(site, trial, {1: "Merged", 2: "ChecksFailed", 3: "AwaitingApproval"})
    site.review(3)
    settle(site, trial, {1: "Merged", 2: "ChecksFailed", 3: "PushRejected"})
    assert trial.runs(2) == ()
    site.call("outsider", "PATCH", "/pulls/3", allow_maintainer_edit=True)
    settle(site, trial, {1: "Merged", 2: "ChecksFailed", 3: "Merged"})
