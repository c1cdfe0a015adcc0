"""`rmctl logs KIND/NAME` shows what a resource's reconciles and workflow runs have printed."""

from __future__ import annotations

import json
import re
from unittest.mock import patch

import pytest

from tests.support.waiting import until
from tests.support.workflow_site import a_site

TALKER = """
import logging, os, subprocess, sys
from rmctl import Spec, condition_true, resource_manager

print("imported")

class TalkerSpec(Spec):
    code: str

@resource_manager("KIND", spec=TalkerSpec, plan=True, OPTIONS)
def reconcile(ctx, talker):
    exec(compile(talker.spec.code, __file__.replace(".resource_manager", ""), "exec"), {**globals(), "ctx": ctx})
    return ctx.settled(conditions=[condition_true("Ready", "Fine")])
"""
SETUPS = [
    "store",
    pytest.param("postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")]),
]


@pytest.fixture(scope="module", params=SETUPS)
def site(request):
    with a_site(request.param, "--http", "127.0.0.1:0") as site:
        define(site, "talker")
        yield site


def define(site, kind, options=""):
    site.define(kind, TALKER.replace("KIND", kind).replace("OPTIONS", options))


def talk(site, name, code, kind="talker"):
    site.apply(kind, name, "--wait", code=code)
    return without_repeats(site.rmctl("logs", f"{kind}/{name}"))


def without_repeats(text):
    """A new definition file or a restart of the server also causes a reconcile."""
    return re.sub(r"(?m)^.*\[rmctl: printed \d+ times in a row]\n", "", text)


def test_prints_logging_and_subprocesses_are_shown_for_their_own_resource(site):
    code = """
print("out")
print("err", file=sys.stderr)
logging.info("informed")
logging.getLogger("library").handle(logging.LogRecord("library", logging.INFO, "/lib.py", 1, "chatter", (), None))
logging.warning("warned")
subprocess.run(["echo", "child"])
print("no newline \\0\\x1b[2J", end="")
"""
    lines = talk(site, "first", code).splitlines()
    assert lines[:5] == ["out", "err", "INFO: informed", "WARNING: warned", "child"]
    assert lines[5].startswith("no newline ")
    assert "\x1b" not in lines[5]
    assert talk(site, "second", "print('other')") == "other\n"
    assert site.rmctl("logs", "talkers/first", "--tail", "2").splitlines() == lines[-2:]
    timed = site.rmctl("logs", "talker/second", "--timestamps", "--since", "1h")
    assert re.fullmatch(r"20\S+Z other\n", without_repeats(timed))
    assert site.rmctl("logs", "talker/second", "--since", "2999-01-01T00:00:00Z") == ""
    assert site.rmctl("logs", "talker/second", "--until", "1h") == ""


@pytest.mark.parametrize(
    ("name", "code", "expected"),
    [
        ("raises", "subprocess.run('echo bad $((1+1)) >&2; exit 3', shell=True, capture_output=True, check=True)",
         ["Traceback", "talker.resource_manager.py", "exit status 3", "bad 2"]),
        ("crashes", "print('last words'); os._exit(1)", ["last words"]),
    ],
)  # fmt: skip
@pytest.mark.night
def test_a_failure_keeps_its_output_and_a_repeat_is_counted(site, name, code, expected):
    site.apply("talker", name, code=code)
    text = until(lambda: site.rmctl("logs", f"talker/{name}"), lambda text: "times" in text)
    why = until(lambda: site.rmctl("why", f"talker/{name}"), lambda why: "failed to reconcile" in why)
    assert f"Next: rmctl logs talker/{name}\n" in why
    site.rmctl("delete", f"talker/{name}")
    assert [text.count(each) for each in expected] == [1] * len(expected), text
    assert talk(site, name, "pass") == ""


def test_secrets_are_masked_even_if_they_are_read_later(site):
    site.rmctl("secret", "set", "pem", "key", stdin="made-up-first-line-0001\nmade-up-second-line-002\n")
    code = """
print("made-up-" + "second-line-002", os.environ["TOKEN"])
print("  " + ctx.secret("pem", "key").replace("\\n", "\\n  ").strip())
"""
    assert talk(site, "secretive", code) == "*** ***\n  ***\n  ***\n"


@pytest.mark.night
def test_output_is_bounded_and_a_plan_adds_none(site):
    for number in range(6):
        site.apply("talker", "flood", "--wait", code=f"for line in range(50_000): print({number}, line)")
    spec = {"code": "print(1)"}
    document = {"apiVersion": "rmctl/v1", "kind": "talker", "metadata": {"name": "flood"}, "spec": spec}
    site.rmctl("plan", "-f", "-", stdin=json.dumps(document))
    text = talk(site, "flood", "print('end')")
    assert 32 * 1024 < len(text) <= 64 * 1024
    assert text.startswith("[rmctl: earlier output was dropped]\n")
    assert text.endswith("5 49999\nend\n")


def test_a_workflow_run_logs_to_its_resource(site):
    body = """
    print("begins", os.environ["TOKEN"])
    ctx.step("only", lambda: print("in a step"))
    fail(ValueError("the end"))
"""
    site.start("chatty", body)
    assert site.settled("chatty")["state"] == "failed"
    lines = site.rmctl("logs", "task/chatty").splitlines()
    assert lines[:3] == [
        f"[chatty] {line}" for line in ("begins ***", "in a step", "Traceback (most recent call last):")
    ]
    assert lines[-1] == "[chatty] ValueError: the end"


@pytest.mark.night
def test_following_prints_new_output_until_the_resource_is_deleted(site):
    talk(site, "followed", "print('one')")
    follower = site.fleets[0].background("logs", "talker/followed", "-f")
    site.restart()
    talk(site, "followed", "print('two')")
    assert "two\n" in iter(follower.stdout.readline, "")
    site.rmctl("delete", "talker/followed")
    assert follower.wait() == 0


def test_only_admins_read_the_output_unless_the_kind_opens_it(site):
    fleet = site.fleets[0]
    address = fleet.rmctl("server", "status", "-o", "jsonpath={.listeners[1]}").out.strip()
    roles = {"operator": ["operator"], "viewer": ["viewer"], "stranger": ["operator", "-p", "other"]}
    tokens = {name: site.rmctl("config", "token", name, "--role", *role).strip() for name, role in roles.items()}

    def read(name):
        with patch.dict(fleet.environment, RMCTL_SERVER=address, RMCTL_TOKEN=tokens[name]):
            result = fleet.rmctl("-n", "default", "logs", "opening/o")
        return result.code, without_repeats(result.out)

    define(site, "opening")
    talk(site, "o", "print('private')", "opening")
    assert read("operator") == (3, "")
    site.apply("opening", "o", "--wait", code="pass")
    define(site, "opening", 'logs="operators"')
    assert talk(site, "o", "print('public')", "opening") == "private\npublic\n"
    assert {name: read(name) for name in roles} == {"operator": (0, "public\n"), "viewer": (3, ""), "stranger": (3, "")}
    define(site, "opening")
    assert read("operator") == (3, "")


@pytest.mark.night
def test_mistakes_are_explained_and_a_bundle_with_the_name_of_the_kind_wins(site):
    talk(site, "shadowed", "print('hidden')")
    fleet = site.fleets[0]
    assert 'talker "absent" not found' in fleet.rmctl("logs", "talker/absent").err
    assert (
        "--previous and talker/shadowed cannot be combined" in fleet.rmctl("logs", "talker/shadowed", "--previous").err
    )
    site.apply("bundle", "talker", jobs=[{"jobName": "web", "command": ["true"]}])
    shadowed = fleet.rmctl("logs", "talker/shadowed")
    site.rmctl("delete", "bundle/talker")
    assert 'job "talker/primary/shadowed" not found' in shadowed.err
