"""A maintainer follows the guide, and twenty pull requests on Gitea are dealt with while the server keeps dying."""

from __future__ import annotations

import ctypes
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.forge_proxy import EVERY_SIDE, a_killing_proxy
from tests.support.gitea import FORMATTER, GiteaRepository, a_gitea
from tests.support.journeys import MARKS, a_journey
from tests.support.waiting import until

pytestmark = [*MARKS, pytest.mark.needs("gitea")]
GUIDE = "pull-requests.md"


def listen_on(machine) -> socket.socket:
    """Return a listener on the machine's loopback interface."""

    def listen():
        with Path(f"/proc/{machine.pid}/ns/net").open() as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0
        return socket.create_server(("127.0.0.1", 0))

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(listen).result()


def open_pull_requests(site: GiteaRepository) -> dict[int, str]:
    """Return the reason that each of the selected ones must end with."""
    expected = {site.open({"src/web": "port 80\n"}): "Merged"}
    expected |= {site.open(): "Merged" for _ in range(4)}
    expected |= {site.open({f"src/untidy-{name}": "text \n"}): "Merged" for name in "ab"}
    expected |= {site.open(approved=False): "AwaitingApproval" for _ in range(2)}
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
    site.review(opposed, "acme", approves=False)
    site.unlabel(site.open())
    return expected | {opposed: "ChangesRequested"}


def test_exactly_the_right_pull_requests_are_merged_once():
    moments = []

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

    with (
        a_gitea() as gitea,
        a_journey("a") as journey,
        a_killing_proxy(gitea, listen_on(journey.site["a"]), moments, kill) as url,
    ):
        journey.run("rmctl setup root@a")
        site = GiteaRepository(gitea)
        expected = open_pull_requests(site)
        for check in ("lint", "test"):  # CI gets to the others later
            site.set_status(site.head(1), check, "success")
        journey.run("cat >token.txt", stdin=site.token)
        names = {"acme/site": site.name, "#12": "#1"}
        forge = {"https://github.com": url, "forge: github": "forge: gitea", "[build,": "[lint,"}
        journey.follow(GUIDE, "Merge the first one", names | forge)
        assert site.merged() == [1]

        as_process = "}\n          allowProcess: true"
        repairs = {
            "dependabot[bot]": "bot",
            "[build]": "[lint]",
            "image: tools, command: [ruff, format, .]}": f"command: {json.dumps(FORMATTER)}{as_process}",
            "image: agent, command: [fix-tests]}": f"command: ['true']{as_process}",
        }
        journey.follow(GUIDE, "Repair checks and trust a bot", repairs)
        moments += [*EVERY_SIDE, "after push"]
        until(read_reasons, lambda reasons: reasons == expected, timeout=1500)

        journey.follow(GUIDE, "Follow the queue", names)
        merged = site.merged()
        assert (sorted(merged), moments) == ([number for number in expected if expected[number] == "Merged"], [])
        pushed = sorted(site.own_commits(number) for number in merged)
        assert pushed == [[], *[["Merge"]] * 6, *[["Repair", "Merge"]] * 2]
        assert "outside paths" in journey.run(f"rmctl describe pr '{site.name}#13'").out
