"""A maintainer follows the guide for an organization's protected repository on Gitea, while the server keeps dying.

Besides ordinary pull requests, there is a formatter, a bot that rebases, a base that goes red and is fixed,
and an agent that follows a reviewer's comment, and whose repair the author reverts.
"""

from __future__ import annotations

import json
import re

import pytest

from tests.support.forge_proxy import EVERY_SIDE, a_killing_proxy, listen_on
from tests.support.gitea import OWNER, GiteaRepository, a_gitea
from tests.support.journeys import MARKS, a_journey
from tests.support.waiting import until

pytestmark = [*MARKS, pytest.mark.needs("gitea")]
GUIDE = "pull-requests.md"
TIMEOUT_SECONDS = 1500
HOOKS = """\
repos:
  - repo: local
    hooks:
      - {id: trim, name: trim, language: system, entry: "sed -i 's/[[:space:]]*$//'"}
"""
UNTIDY_SCRIPT = "exit\t\n"
"""The hook trims it, although `lint` accepts it and it is outside the rule's paths."""
PRE_COMMIT = '#!/bin/sh\nPYTHONPATH=/srv/libraries exec python3 -m pre_commit "$@"\n'
AGENT = """\
#!/usr/bin/env python3
\"""Moves a file to the port that the latest comment on it asks for.\"""
import json, os

pull = json.load(open(os.environ["RMCTL_PULL_REQUEST"]))
requests = {each["path"]: each for each in pull["comments"] if each["path"] in pull["files"]}
with open(os.environ["RMCTL_MESSAGE"], "w") as message:
    for path, comment in requests.items():
        open(path, "w").write(comment["body"] + "\\n")
        print(f"{path} has {comment['body']}, as {comment['author']} asked.\\n/approve", file=message)
    if not requests:
        print("Nobody has said what to do.", file=message)
"""


def a_protected_repository(gitea) -> GiteaRepository:
    """It has the protection that the guide recommends, but its owner may still push."""
    site = GiteaRepository(gitea)
    site.push_to_base({".pre-commit-config.yaml": HOOKS, "scripts/old": UNTIDY_SCRIPT})
    site.protect(
        enable_status_check=True,
        status_check_contexts=["lint", "test"],
        block_on_outdated_branch=True,
        enable_push=True,
        enable_push_whitelist=True,
        push_whitelist_usernames=[OWNER],
    )
    return site


def open_pull_requests(site: GiteaRepository) -> dict[int, str]:
    """Return the reason that each of the selected ones must end with."""
    expected = {site.open({"src/web": "port 80\n"}): "Merged"}
    expected |= {site.open(): "Merged" for _ in range(2)}
    expected |= {site.open({"src/lock": f"{name} 2\n"}, "bot", approved=False): "Merged" for name in "ab"}
    expected |= {site.open({f"src/untidy-{name}": "text \n"}): "Merged" for name in "ab"}
    expected |= {site.open(approved=False): "AwaitingApproval" for _ in range(2)}
    site.review(max(expected), "reader")
    expected[site.open(author="bot", approved=False)] = "Merged"
    expected[site.open({"src/web": "port 81\n"})] = "Conflict"
    expected[site.open({"src/api": "port 80\n"})] = "RepairsExhausted"
    expected[site.open({"outside-paths": "text \n"})] = "RepairsExhausted"
    expected[site.open({"src/forked": "text \n"}, "outsider")] = "ChecksFailed"
    for may_edit, reason in ((True, "Merged"), (False, "PushRejected")):
        number = site.open(author="outsider")
        site.call("outsider", "PATCH", f"/pulls/{number}", allow_maintainer_edit=may_edit)
        expected[number] = reason
    for author in ("author", "bot"):
        number = site.open(author=author, approved=author != "bot")
        site.push(number, "author")
        expected[number] = "AwaitingApproval"
    opposed = site.open()
    site.review(opposed, OWNER, approves=False)
    site.unlabel(site.open())
    return expected | {opposed: "ChangesRequested"}


def test_exactly_the_right_pull_requests_are_merged_once():
    moments = []
    bumps = (4, 5)
    rebased = []

    def kill():
        journey.site["a"].ok("root", "systemctl kill --signal=KILL rmctl-server")

    def read_reasons():
        site.run_ci()
        pause = f"rmctl wait pr '{site.name}#8' --timeout 10s >/dev/null"  # it is never approved
        listing = journey.site["laptop"].run("ops", f"{pause}; rmctl get pr -o json")
        return {
            pull["spec"]["number"]: condition["reason"]
            for pull in (json.loads(listing.out)["items"] if listing.code == 0 else ())
            for condition in pull["status"].get("conditions", ())
            if condition["type"] == "Ready"
        }

    def rebase_conflicting_bump():
        reasons = read_reasons()
        for number in bumps:
            if reasons.get(number) == "Conflict" and not rebased:
                site.force_push(number, "bot", {"src/lock": "a 2\nb 2\n"})
                rebased.append(number)
        return reasons

    def settle(read=read_reasons):
        until(read, lambda reasons: reasons == expected, timeout=TIMEOUT_SECONDS)

    def describe(number):
        return journey.run(f"rmctl describe pr '{site.name}#{number}'").out

    def read_story(number):
        """Unlike `describe`, this runs CI, and tolerates a dead server."""
        read_reasons()
        return journey.site["laptop"].run("ops", f"rmctl describe pr '{site.name}#{number}'").out

    with (
        a_gitea() as gitea,
        a_journey("a") as journey,
        a_killing_proxy(gitea, listen_on(journey.site["a"]), moments, kill) as url,
    ):
        journey.run("rmctl setup root@a")
        journey.site["a"].ok("root", "cd /usr/local/bin && cat >pre-commit && chmod 755 pre-commit", PRE_COMMIT)
        journey.site["a"].ok("root", "cd /usr/local/bin && cat >fix-tests && chmod 755 fix-tests", AGENT)
        site = a_protected_repository(gitea)
        expected = open_pull_requests(site)
        for check in ("lint", "test"):  # CI gets to the others later
            site.set_status(site.head(1), check, "success")
        journey.run("cat >token.txt", stdin=site.token)
        names = {"acme/site": site.name, "#12": "#1"}
        forge = {"https://github.com": url, "forge: github": "pollSeconds: 10\n      forge: gitea", "[build,": "[lint,"}
        journey.follow(GUIDE, "Merge the first one", names | forge)
        assert site.merged() == [1]

        as_process = "}\n          allowProcess: true"
        repairs = {
            "dependabot[bot]": "bot",
            "checks: [build": "checks: [lint",
            "image: tools, ": "",
            "--all-files]}": f"--all-files]{as_process}",
            "image: agent, command: [fix-tests]}": f"command: [fix-tests]{as_process}",
        }
        journey.follow(GUIDE, "Repair checks and trust a bot", repairs)
        moments += [*EVERY_SIDE, "after push"]
        settle(rebase_conflicting_bump)

        journey.follow(GUIDE, "Follow the queue", names)
        assert (len(rebased), site.git("show", "main:src/lock"), moments) == (1, "a 2\nb 2\n", [])
        pushed = sorted(site.own_commits(number) for number in site.merged() if number not in rebased)
        assert pushed == [[], *[["Merge"]] * 5, *[["Repair", "Merge"]] * 2]
        assert site.git("show", "main:scripts/old") == UNTIDY_SCRIPT
        assert re.search(r"lint failed.*repair.*main.*merged as", describe(6), re.DOTALL)
        assert "changed nothing" in describe(13)
        (answer,) = site.answers(13)
        assert "> Nobody has said what to do." in answer

        discussed = site.open({"src/shop": "port 80\n"}, approved=False)
        site.review(discussed, approves=False)
        site.comment(discussed, "reviewer", "port 82", "src/shop")
        site.comment(discussed, "outsider", "port 666", "src/shop")
        moments += ["after push", "before comment", "after comment"]
        expected[discussed] = "ChangesRequested"
        until(lambda: read_story(discussed), lambda story: "posted the job's message" in story, timeout=TIMEOUT_SECONDS)
        settle()
        assert (site.git("show", f"{site.head(discussed)}:src/shop"), moments) == ("port 82\n", [])
        (answer,) = site.answers(discussed)
        assert "```text\n> src/shop has port 82, as reviewer asked.\n> /approve\n```" in answer

        site.revert(discussed, "author")
        site.review(discussed)
        expected[discussed] = "RepairsExhausted"
        settle()
        assert "test failed, and its repair was undone: push a fix" in describe(discussed)

        stranded = [site.open() for _ in range(2)]
        site.push_to_base({"src/admin": "port 80\n"})
        expected |= dict.fromkeys(stranded, "BaseFailing")
        settle()
        assert "main is failing test" in journey.run("rmctl describe repository site").out
        fix = site.open(approved=False)
        site.force_push(fix, "author", {"src/admin": "port 8080\n"})
        site.review(fix)
        expected |= dict.fromkeys([*stranded, fix], "Merged")
        settle()

        assert [site.own_commits(number) for number in stranded] == [["Merge", "Merge"]] * 2
        assert [number for number in stranded if "repair" in describe(number).lower()] == []
        assert (site.own_commits(discussed).count("Repair"), len(site.answers(discussed))) == (1, 1)
        assert sorted(site.merged()) == [number for number in expected if expected[number] == "Merged"]
