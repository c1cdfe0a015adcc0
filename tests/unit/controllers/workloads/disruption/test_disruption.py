"""The disruption budget: whether a job may be restarted or moved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.workloads.disruption.policy import Budget, Proceed, Request, may_disrupt
from tests.support.job_stage import a_peer

WEB = a_peer("ch.primary.web")
UPDATE, MOVE = Request("update"), Request("move")
ONE = Budget()


def verdict(job=WEB, siblings=(), request=UPDATE, budget=ONE):
    result = may_disrupt(job, siblings, request, budget)
    return result if isinstance(result, Proceed) else (result.reason, result.job.name)


def test_a_job_without_replicas_may_be_disrupted():
    assert verdict(siblings=[a_peer("ch.primary.db", ready=False, permit="update")]) == Proceed()


def test_a_job_that_is_down_needs_no_permit():
    down = a_peer("ch.primary.web", ready=False)
    assert verdict(down, [a_peer("ch.primary.web-2", permit="move")]) == Proceed(needs_permit=False)


@pytest.mark.parametrize("name", ["ch.primary.web-2", "ch.backup.web"])
@pytest.mark.parametrize(
    ("status", "blocks_update", "blocks_move"),
    [
        ({}, False, False),
        ({"ready": False, "kept": True}, False, False),
        ({"ready": False}, True, True),
        ({"ready": False, "phase": "pending"}, True, True),
        ({"ready": False, "phase": "dropped"}, True, True),
        ({"phase": "dormant", "spec": {"active": False}}, False, True),
        ({"phase": "completed"}, False, False),
    ],
)
def test_the_last_ready_job_waits(name, status, blocks_update, blocks_move):
    peers = [a_peer(name, **status)]
    expected = [("LastReady", name) if blocks else Proceed() for blocks in (blocks_update, blocks_move)]
    assert [verdict(siblings=peers, request=request) for request in (UPDATE, MOVE)] == expected


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (Request("move", overlap=True), Proceed()),
        (Request("move", forced=True), Proceed(leaves_none_ready=True)),
        (Request("addresses"), Proceed(leaves_none_ready=True)),
        (Request("stop"), Proceed(exempt=True, leaves_none_ready=True)),
    ],
)
def test_some_requests_may_disrupt_the_last_ready_job(request_, expected):
    assert verdict(siblings=[a_peer("ch.primary.web-2", ready=False)], request=request_) == expected


def test_a_group_has_max_unavailable_permits():
    peers = [a_peer("ch.primary.web-2", permit="move"), a_peer("ch.primary.web-3")]
    assert verdict(siblings=peers) == ("Busy", "ch.primary.web-2")
    assert verdict(siblings=peers, request=Request("move", forced=True)) == ("Busy", "ch.primary.web-2")
    assert verdict(siblings=peers, budget=Budget(max_unavailable=2)) == Proceed()
    assert verdict(siblings=peers[:1], budget=Budget(max_unavailable=2)) == ("Busy", "ch.primary.web-2")


def test_primary_and_backup_are_never_disrupted_together():
    siblings = [a_peer("ch.backup.db", permit="update"), a_peer("ch.backup.web")]
    assert verdict(siblings=siblings, budget=Budget(max_unavailable=5)) == ("Busy", "ch.backup.db")


def test_all_at_once_applies_to_changes_but_not_to_moves():
    peers, budget = [a_peer("ch.primary.web-2", permit="update")], Budget(all_at_once=True)
    assert verdict(siblings=peers, budget=budget) == Proceed(exempt=True, leaves_none_ready=True)
    assert verdict(siblings=peers, request=MOVE, budget=budget) == ("Busy", "ch.primary.web-2")


@pytest.mark.parametrize("request_", [MOVE, Request("move", forced=True), Request("move", near_deadline=True)])
def test_no_move_ends_a_run_to_completion_job_unless_it_is_committed(request_):
    job = a_peer("ch.primary.web", ready=False, spec={"runToCompletion": True})
    assert verdict(job, request=request_) == ("RunningToCompletion", job.name)
    assert verdict(job, request=replace(request_, committed=True)) == Proceed(needs_permit=False)


def test_co_located_jobs_move_together():
    web = a_peer("ch.primary.web", spec={"coLocateWith": ["web-2", "db"]})
    co_located = [a_peer("ch.primary.web-2", permit="move"), a_peer("ch.primary.db")]
    assert verdict(web, co_located, MOVE) == Proceed()
    assert verdict(web, co_located, UPDATE) == ("Busy", "ch.primary.web-2")
    backups = [a_peer("ch.backup.web"), a_peer("ch.backup.db", ready=False)]
    assert verdict(web, [*co_located, *backups], MOVE) == ("LastReady", "ch.backup.db")


@pytest.mark.parametrize(("node", "expected"), [("a", ("RunningToCompletion", "ch.primary.init")), ("b", Proceed())])
def test_a_run_that_waits_for_its_replica_on_the_target_does_not_block_the_move(node, expected):
    web = a_peer("ch.primary.web", spec={"coLocateWith": ["init"], "network": "private"}, node="a", shares_replica=True)
    spec = {"runToCompletion": True, "network": "private"}
    assert (
        verdict(web, [a_peer("ch.primary.init", ready=False, spec=spec, phase="starting", node=node)], MOVE) == expected
    )


def test_a_node_service_takes_turns_but_does_not_wait_for_a_node_that_is_down_or_leaving():
    def job_on(node, **status):
        return a_peer(f"ch.primary.{node}", spec={"nodeService": True}, **status)

    assert verdict(job_on("a"), [job_on("b", permit="update")]) == ("Busy", "ch.primary.b")
    assert isinstance(verdict(job_on("a"), [job_on("b", ready=False)]), Proceed)
    assert isinstance(verdict(job_on("a"), [replace(job_on("b", permit="deletion"), deletion_timestamp=1.0)]), Proceed)
