"""A provider file's calls, each in a real process."""

import json
import os
import socket
import textwrap
from dataclasses import replace

import pytest

from rmctl.controllers.plugins.provider_process import ProviderProcess
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.providers import Instance, Launch

TOKEN = "hunter2-correct-horse"
JOIN_TOKEN = "ab" * 32 + "." + "cd" * 32
REQUEST = Launch(
    name="n", labels={"a": "b"}, user_data=f"RM_JOIN_TOKEN={JOIN_TOKEN}", region="r", instance_type="t", image="i"
)
HEADER = """\
import base64, json, os, socket, subprocess, sys
from rmctl.providers import Instance, Refused
def launch(config, request): raise NotImplementedError
def list_instances(config, region): return []
def terminate(config, region, id, force): pass
"""


@pytest.fixture
def provider(tmp_path):
    def write(source="", credentials=f"{TOKEN}\n", **fields):
        (tmp_path / "token").write_text(credentials)
        (tmp_path / "mine.py").write_text(HEADER + textwrap.dedent(source))
        return ProviderProcess(tmp_path / "mine.py", tmp_path / "token", **fields)

    return write


def failure(call, *arguments):
    with pytest.raises(CallFailed) as raised:
        call(*arguments)
    return raised.value.kind, str(raised.value)


def test_a_call_gets_its_settings_and_none_of_the_servers_variables(provider, monkeypatch):
    monkeypatch.setenv("RM_SERVER_STORE", "postgresql://rmctl:secret@db/rmctl")
    source = """
        def launch(config, request):
            print("output is no part of the response")
            seen = {"token": config.credentials == "hunter2-correct-horse", "store": os.environ.get("RM_SERVER_STORE")}
            return Instance(config.options["network"], {**request.labels, **seen})
    """
    process = provider(source, f"\ufeff{TOKEN}\r\n", options={"network": 4711})
    assert process.launch(REQUEST) == Instance("4711", {"a": "b", "token": "True", "store": "None"})


@pytest.mark.parametrize(
    ("body", "kind", "message"),
    [
        ("raise Refused('QUOTA', 'too many')", "QUOTA", "too many"),
        ("raise Refused('FULL', 'x')", "UNKNOWN", "launch raised ValueError: Refused takes one of NO_CAPACITY, QUOTA"),
        ("return {}['id']", "UNKNOWN", "launch raised KeyError: 'id' (mine.py, line 6)"),
        ("sys.exit(0)", "UNKNOWN", "launch raised SystemExit: 0"),
        ("os._exit(0)", "UNKNOWN", "the process of mine.py ended during launch, without a result"),
        ("return '4711'", "UNKNOWN", "launch raised TypeError: expected an Instance as the result, got str"),
    ],
)
def test_only_a_refusal_means_that_nothing_happened(provider, body, kind, message):
    actual_kind, actual_message = failure(provider(f"def launch(config, request): {body}").launch, REQUEST)
    assert actual_kind == kind
    assert actual_message.startswith(message)


@pytest.mark.parametrize(
    "source",
    [
        "def list_instances(config, region): pass",
        "def list_instances(config, region):\n yield Instance('1', {})\n raise OSError('page 2')",
        "del list_instances",
    ],
)
def test_a_listing_that_fails_is_not_an_empty_one(provider, source):
    failure(provider(source).list_instances, "r")


def test_a_termination_that_returns_false_has_not_succeeded(provider):
    process = provider("def terminate(config, region, id, force): return False")
    with pytest.raises(CallFailed, match="raise if the call fails"):
        process.terminate("r", "1", force=True)


def test_a_file_that_cannot_be_imported_launches_nothing_and_says_what_to_install(provider):
    kind, message = failure(provider("import absent_sdk").launch, REQUEST)
    assert kind == "INVALID"
    assert "No module named 'absent_sdk' (mine.py, line 6)" in message
    assert "/etc/rmctl/requirements.txt" in message


def test_errors_and_the_console_show_no_credential_and_no_join_token(provider):
    source = """
        def launch(config, request):
            key = json.loads(config.credentials)["key"]
            encoded = base64.b64encode(request.user_data.encode())
            raise OSError(f"Bearer {key} {key[:14]}... {base64.b64encode(key.encode())} {request.user_data} {encoded}")
        def console(config, region, id):
            return config.credentials + "\\nlogin:"
    """
    process = provider(source, json.dumps({"user": "ops", "key": TOKEN}))
    assert failure(process.launch, REQUEST)[1] == (
        "launch raised OSError: Bearer *** ***... b'***' RM_JOIN_TOKEN=***.*** b'***' (mine.py, line 10)"
    )
    assert process.console("r", "1") == "***\nlogin:"


def test_a_file_may_state_its_billing_period(provider):
    assert provider().billing_period() == 0
    assert provider("BILLING_PERIOD_SECONDS = 3600").billing_period() == 3600
    assert failure(provider('BILLING_PERIOD_SECONDS = "1h"').check) == (
        "INVALID",
        "cannot load mine.py: ValueError: BILLING_PERIOD_SECONDS must be an integer from 0 to 2678400, got '1h'",
    )


def test_a_call_that_hangs_is_killed_with_its_children(provider, tmp_path):
    source = """
        def list_instances(config, region):
            held = socket.socket(socket.AF_UNIX)
            held.connect(region)
            subprocess.run(["sleep", "1000"], pass_fds=[held.fileno()])
    """
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address := f"\0provider-{os.getpid()}")
        listener.listen()
        listener.setblocking(False)
        for seconds in (0.5, 2, 8, 32):  # on a busy host, the deadline may pass before the function is called
            process = provider(source, call_seconds=seconds)
            assert failure(process.list_instances, address)[1].startswith("list_instances did not return within")
            try:
                connection, _ = listener.accept()
            except BlockingIOError:
                continue
            break
        with connection:
            connection.settimeout(60)
            assert connection.recv(1) == b""


def test_credentials_are_read_at_every_call(provider, tmp_path):
    process = replace(provider(), credentials=tmp_path / "later")
    assert failure(process.list_instances, "r")[0] == "CREDENTIALS"
    (tmp_path / "later").write_text(TOKEN)
    assert process.list_instances("r") == []
