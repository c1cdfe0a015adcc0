"""Mock cloud APIs on loopback for the real SDKs: moto's EC2 behind a stricter proxy, and a minimal OCI.

Both validate requests against the SDKs' own models: see `cloud_models`.
"""

from __future__ import annotations

import base64
import io
import itertools
import json
import os
import re
import socket
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit
from xml.etree import ElementTree as ET

from rmctl.controllers.cloud.provider_requests import MachineRequest, RejectionCode
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.store.environment import Environment
from tests.simulation.model.cloud import CloudWorld, LaunchCall, Odds, SimInstance
from tests.support.cloud_models import (
    BadRequest,
    check_launch_instance,
    check_oci_model,
    check_run_instances,
    ec2_model,
    parse_ec2_form,
    require,
)

os.environ |= {"MOTO_ENABLE_AMI_VALIDATION": "1", "MOTO_EC2_ENABLE_INSTANCE_TYPE_VALIDATION": "1"}

from moto.core import DEFAULT_ACCOUNT_ID
from moto.ec2.models import amis, ec2_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import WSGIRequestHandler, make_server
from werkzeug.test import run_wsgi_app

# Besides its basic images, moto would create 1,300 regional ones after every reset, which takes a third of a second.
amis.load_resource = lambda _regional_images: []

EC2_ERRORS = {
    "NO_CAPACITY": (500, "InsufficientInstanceCapacity"),
    "QUOTA": (400, "VcpuLimitExceeded"),
    "CREDENTIALS": (401, "AuthFailure"),
    "THROTTLED": (503, "RequestLimitExceeded"),
    "MISMATCH": (400, "IdempotentParameterMismatch"),
    "TERMINATED": (400, "IdempotentInstanceTerminated"),
    "NOT_FOUND": (400, "InvalidInstanceID.NotFound"),
    "PROTECTED": (400, "OperationNotPermitted"),
    "INVALID": (400, "InvalidParameterValue"),
    "LATER": (400, "IncorrectInstanceState"),
    "UNKNOWN": (500, "InternalError"),
}
EC2_STATE_REASONS = {
    None: "Client.UserInitiatedShutdown",
    "NO_CAPACITY": "Server.InsufficientInstanceCapacity",
    "RECLAIMED": "Server.SpotInstanceTermination",
    "QUOTA": "Client.VolumeLimitExceeded",
    "INVALID": "Client.InternalError",
    "TERMINATED": "Server.InternalError",
}
OCI_ERRORS = {
    "NO_CAPACITY": (500, "InternalError", "Out of host capacity."),
    "QUOTA": (400, "LimitExceeded", "The limit is reached."),
    "CREDENTIALS": (401, "NotAuthenticated", "The required information was not provided."),
    "THROTTLED": (429, "TooManyRequests", "Too many requests for the user."),
    "MISMATCH": (409, "InvalidatedRetryToken", "The token was used."),
    "TERMINATED": (409, "InvalidatedRetryToken", "The token was used."),
    "NOT_FOUND": (404, "NotAuthorizedOrNotFound", "Not found."),
    "LATER": (409, "IncorrectState", "The resource is changing its state."),
    "INVALID": (400, "InvalidParameter", "A parameter is not valid."),
    "UNKNOWN": (500, "InternalError", "An internal error occurred."),
}
OCI_CONSOLE_DEFAULT_BYTES = 10_240
SHUTDOWN_SECONDS = 2.0
NUMBERS = itertools.count(1)


class Reply(NamedTuple):
    status: int
    body: bytes
    headers: Mapping[str, str]


@dataclass
class Reservation:
    """A capacity reservation. Its live instances count against `count`."""

    instance_type: str
    zone: str
    count: int = 1
    expired: bool = False
    instances: list[SimInstance] = field(default_factory=list)

    @property
    def used(self) -> int:
        return sum(not instance.ended for instance in self.instances)


class MotoError(Exception):
    """An error response from moto, which the proxy passes through."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(reply.body.decode())
        self.reply = reply


class Site(ABC):
    """An HTTP API for a simulated cloud. `requests` records every call's action or method, and its body."""

    def __init__(self, environment: Environment) -> None:
        odds = Odds(shutdown_seconds=SHUTDOWN_SECONDS)
        self.world = CloudWorld(environment, odds, create=self.create, destroy=self.destroy)
        self.drops = False
        """Whether to drop the connection instead of returning an error whose outcome is unknown."""
        self.canned_replies: deque[Reply] = deque()
        """Canned responses to the next calls, which then have no effect."""
        self.silent = threading.Event()
        """While set, launches take effect but get no response."""
        self.requests: list[tuple[str, bytes]] = []
        self.late_failures: dict[str, RejectionCode] = {}
        """Zones or subnets where a launch is accepted, and the instance then fails with the given reason."""
        self.termination_errors: deque[Reply] = deque()
        """The responses to the next terminations, which leave the instance running: `OCI_BUSY`, for example."""
        self.errors: dict[str, Reply] = {}
        """The response to every call with this name in `requests`. On OCI, a prefix of the name is enough."""
        self.console = ""
        """The console output of every instance."""
        self.reservations: dict[str, Reservation] = {}

    @abstractmethod
    def create(self, launch: LaunchCall) -> str:
        """Create the instance for a launch, and return its ID."""

    def destroy(self, machine: str) -> None:
        return

    @abstractmethod
    def handle(self, environ: dict[str, Any], body: bytes) -> Reply:
        """Handle a call."""

    @abstractmethod
    def refusal(self, failed: CallFailed) -> Reply:
        """The error that this cloud sends for a failed call."""

    @abstractmethod
    def bad_request(self, error: BadRequest) -> Reply:
        """The error that this cloud sends for an invalid request."""

    def _fail_late(self, instance: SimInstance) -> None:
        for location in (instance.request.zone, instance.request.subnet):
            if location in self.late_failures:
                self.world.end(instance.id, self.late_failures[location])

    def __call__(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        try:
            reply = self.canned_replies.popleft() if self.canned_replies else self.handle(environ, body)
        except CallFailed as failed:
            if self.drops and failed.kind == "UNKNOWN":
                return self._hang_up(environ)
            reply = self.refusal(failed)
        except BadRequest as error:
            reply = self.bad_request(error)
        except MotoError as refused:
            reply = refused.reply
        if self.silent.is_set():
            environ["werkzeug.socket"].recv(1)  # until the client gives up
            return self._hang_up(environ)
        start_response(f"{reply.status} -", [*reply.headers.items(), ("Content-Length", str(len(reply.body)))])
        return [reply.body]

    def _hang_up(self, environ: dict[str, Any]) -> list[bytes]:
        environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        raise ConnectionError


class Quiet(WSGIRequestHandler):
    def log(self, *args: Any) -> None:
        return

    def run_wsgi(self) -> None:
        try:
            super().run_wsgi()
        except OSError:
            return


@contextmanager
def served(site: Any) -> Iterator[str]:
    """Serve the site on a free port, and yield its URL."""
    server = make_server("127.0.0.1", 0, site, threaded=True, request_handler=Quiet)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@cache
def moto() -> DomainDispatcherApplication:
    """Return the process-wide moto app. Its state is global, and it takes seconds to build."""
    return DomainDispatcherApplication(create_backend_app)


class Ec2(Site):
    """moto creates the instances. This proxy adds client tokens, capacity, delays, protection and errors."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._moto = moto()
        ec2_model()  # loading it would delay the first response
        self._sent: dict[str, tuple[dict[str, Any], bytes]] = {}
        """Launch requests, keyed by client token and also by instance ID."""
        self.launches: list[dict[str, Any]] = []
        """The parameters of each valid RunInstances call, merged over its launch template."""
        self.state_reasons = dict(EC2_STATE_REASONS)
        self.nitro = True
        """Whether instances support `Latest` in GetConsoleOutput."""
        reset = {"REQUEST_METHOD": "POST", "PATH_INFO": "/moto-api/reset", "SERVER_NAME": "localhost"}
        self._forward({**reset, "SERVER_PORT": "80", "wsgi.url_scheme": "http", "HTTP_HOST": "localhost"}, b"")

    def handle(self, environ: dict[str, Any], body: bytes) -> Reply:
        target = environ.get("HTTP_X_AMZ_TARGET")  # set by JSON protocol services, such as Systems Manager
        form = {name: values[0] for name, values in parse_qs(body.decode(), keep_blank_values=True).items()}
        action = target.rpartition(".")[2] if target else form["Action"]
        self.requests.append((action, body))
        if action in self.errors:
            return self.errors[action]
        _, _, region, service, *_ = environ["HTTP_AUTHORIZATION"].split("/")
        if service != "ec2":
            return self._forward(environ, body)
        parameters = parse_ec2_form(form)
        match action:
            case "RunInstances":
                return self._run_instances(environ, region, form, parameters)
            case "TerminateInstances" if self.termination_errors:
                return self.termination_errors.popleft()
            case "TerminateInstances":
                self.world.terminate(form["InstanceId.1"])
                return _xml(action, "<instancesSet/>")
            case "DescribeInstances":
                listed = {instance.id: instance for instance in self.world.listed(region)}
                return self._edited(self._forward(environ, body), listed)
            case "DescribeImages":
                for image in parameters.get("ImageIds", ()):
                    require(image.startswith("ami-"), "InvalidAMIID.Malformed", f"{image} is not an image ID")
                return self._forward(environ, body)
            case "DescribeCapacityReservations":
                items = "".join(self._described_reservation(name) for name in parameters["CapacityReservationIds"])
                return _xml(action, f"<capacityReservationSet>{items}</capacityReservationSet>")
            case "GetConsoleOutput":
                if parameters["InstanceId"] not in self.world.instances:
                    raise CallFailed("NOT_FOUND", "no such instance")
                require(self.nitro or not parameters.get("Latest"), "UnsupportedOperation", "Latest requires Nitro")
                output = base64.b64encode(self.console_of(parameters["InstanceId"]).encode()).decode()
                return _xml(action, f"<output>{output}</output>" if output else "")
            case _:
                return self._forward(environ, body)

    def console_of(self, machine: str) -> str:
        return self.console

    def refusal(self, failed: CallFailed) -> Reply:
        return ec2_error(*EC2_ERRORS[failed.kind], str(failed))

    def bad_request(self, error: BadRequest) -> Reply:
        return ec2_error(400, error.code, str(error))

    def _run_instances(
        self, environ: dict[str, Any], region: str, form: dict[str, str], parameters: Mapping[str, Any]
    ) -> Reply:
        token = form.pop("ClientToken")
        require(len(token) <= 64 and token.isascii(), "InvalidClientToken", "too long, or not ASCII")
        backend = ec2_backends[DEFAULT_ACCOUNT_ID][region]
        launch = {**_template(backend, parameters.get("LaunchTemplate")), **parameters}
        check_run_instances(launch)
        self.launches.append(launch)
        subnet = next(iter(launch.get("NetworkInterfaces", ())), launch).get("SubnetId")
        requested_zone = launch.get("Placement", {}).get("AvailabilityZone")
        zone = next(
            (subnets[subnet].availability_zone for subnets in backend.subnets.values() if subnet in subnets), None
        )
        require(
            None in (zone, requested_zone) or zone == requested_zone, "InvalidParameterValue", "the subnet is elsewhere"
        )
        request = MachineRequest(
            node="",
            pool="",
            tier="",
            region=region,
            zone=zone or requested_zone,
            subnet=subnet,
            instance_type=launch["InstanceType"],
            image=self._resolve_image(environ, launch["ImageId"]),
            user_data=json.dumps(form, sort_keys=True),  # stands in for all other parameters
        )
        self._sent[token] = environ, urlencode({**form, "ClientToken": token, "ImageId": request.image}).encode()
        instance = self.world.launch((token, request, _tags(form)))
        reservation = self._targeted(instance.request)
        if reservation is not None and instance not in reservation.instances:
            reservation.instances.append(instance)
        reply = self._described(instance.id)
        self._fail_late(instance)
        return reply

    def _resolve_image(self, environ: dict[str, Any], image: str) -> str:
        if not image.startswith("resolve:ssm:"):
            return image
        ssm = {
            "HTTP_AUTHORIZATION": environ["HTTP_AUTHORIZATION"].replace("/ec2/", "/ssm/"),
            "HTTP_X_AMZ_TARGET": "AmazonSSM.GetParameter",
            "CONTENT_TYPE": "application/x-amz-json-1.1",
        }
        reply = self._forward(environ | ssm, json.dumps({"Name": image.removeprefix("resolve:ssm:")}).encode())
        require(reply.status == 200, "SsmInvalidParameter", f"{image} cannot be resolved")
        return str(json.loads(reply.body)["Parameter"]["Value"])

    def _targeted(self, request: MachineRequest) -> Reservation | None:
        target = "CapacityReservationSpecification.CapacityReservationTarget.CapacityReservation"
        form = json.loads(request.user_data)
        name = form.get(f"{target}Id") or form.get(f"{target}ResourceGroupArn")
        return None if name is None else self._reservation(name)

    def _reservation(self, name: str) -> Reservation:
        require(name in self.reservations, "InvalidCapacityReservationId.NotFound", f"{name} does not exist")
        return self.reservations[name]

    def _described_reservation(self, name: str) -> str:
        reservation = self._reservation(name)
        fields = {
            "capacityReservationId": name,
            "instanceType": reservation.instance_type,
            "availabilityZone": reservation.zone,
            "totalInstanceCount": reservation.count,
            "availableInstanceCount": 0 if reservation.expired else reservation.count - reservation.used,
            "state": "expired" if reservation.expired else "active",
        }
        return f"<item>{''.join(f'<{key}>{value}</{key}>' for key, value in fields.items())}</item>"

    def create(self, launch: LaunchCall) -> str:
        request = launch[1]
        reservation = self._targeted(request)
        if reservation is not None:
            # EC2 documents no code for an inactive or mismatched reservation, so this is the least helpful one.
            matches = request.instance_type == reservation.instance_type and request.zone in (None, reservation.zone)
            require(matches and not reservation.expired, "InvalidParameterValue", "The reservation cannot be used.")
            require(reservation.used < reservation.count, "ReservationCapacityExceeded", "The reservation is full.")
        reply = self._forward(*self._sent[launch[0]])
        if reply.status != 200:
            raise MotoError(reply)
        machine = re.findall(rb"<instanceId>(.+?)</instanceId>", reply.body)[0].decode()
        self._sent[machine] = self._sent[launch[0]]
        return machine

    def destroy(self, machine: str) -> None:
        self._ask(machine, "TerminateInstances")

    def _edited(self, reply: Reply, listed: Mapping[str, SimInstance]) -> Reply:
        """Hide the instances that are not visible yet, and add state reasons to the terminated ones."""
        tree = ET.fromstring(reply.body)  # noqa: S314  it comes from this process
        space = tree.tag.partition("}")[0] + "}"
        for machines in tree.iter(f"{space}instancesSet"):
            for item in list(machines):
                instance = listed.get(item.findtext(f"{space}instanceId", ""))
                if instance is None:
                    machines.remove(item)
                elif instance.ended:
                    number, name = ("48", "terminated") if self.world.is_off(instance) else ("32", "shutting-down")
                    _set(item, space, "instanceState", {"code": number, "name": name})
                    code = self.state_reasons[instance.reason]
                    _set(item, space, "stateReason", {"code": code, "message": f"{code}: ended"})
        return reply._replace(body=ET.tostring(tree))

    def _described(self, machine: str) -> Reply:
        """Build the RunInstances response from the instance's current state, so that retries get the same instance."""
        reply = self._ask(machine, "DescribeInstances")
        tree = ET.fromstring(reply.body)  # noqa: S314  it comes from this process
        space = tree.tag.partition("}")[0] + "}"
        reservation = tree.find(f"{space}reservationSet/{space}item")
        assert reservation is not None
        reservation.tag = f"{space}RunInstancesResponse"
        return Reply(200, ET.tostring(reservation), {"Content-Type": "text/xml"})

    def _ask(self, machine: str, action: str) -> Reply:
        body = f"Action={action}&InstanceId.1={machine}&Version=2016-11-15".encode()
        return self._forward(self._sent[machine][0], body)

    def _forward(self, environ: dict[str, Any], body: bytes) -> Reply:
        forwarded = {**environ, "wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}
        parts, status, headers = run_wsgi_app(self._moto, forwarded, buffered=True)
        kind = headers.get("Content-Type", "text/xml")
        return Reply(int(status.split()[0]), b"".join(parts), {"Content-Type": kind})


def _template(backend: Any, reference: Mapping[str, str] | None) -> dict[str, Any]:
    """Return a launch template version's data. A request parameter replaces the template's value entirely."""
    if reference is None:
        return {}
    template = backend.launch_templates.get(reference["LaunchTemplateId"])
    require(template, "InvalidLaunchTemplateId.NotFound", "no such launch template")
    return dict(template.get_version(reference.get("Version", "$Default")).data)


def _xml(action: str, content: str) -> Reply:
    return Reply(200, f"<{action}Response>{content}</{action}Response>".encode(), {"Content-Type": "text/xml"})


def _tags(form: Mapping[str, str]) -> dict[str, str]:
    named = re.compile(r"TagSpecification\.1\.Tag\.(\d+)\.Key")
    keys = [(match[1], key) for name, key in form.items() if (match := named.fullmatch(name))]
    return {key: form[f"TagSpecification.1.Tag.{number}.Value"] for number, key in keys}


def _set(item: ET.Element, space: str, name: str, values: Mapping[str, str]) -> None:
    for old in item.findall(f"{space}{name}"):
        item.remove(old)
    new = ET.SubElement(item, f"{space}{name}")
    for key, value in values.items():
        ET.SubElement(new, f"{space}{key}").text = value


def ec2_error(status: int, code: str, message: str) -> Reply:
    error = f"<Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors>"
    return Reply(status, f"<Response>{error}<RequestID>r</RequestID></Response>".encode(), {"Content-Type": "text/xml"})


class OciSite(Site):
    """The OCI Compute routes for launching, listing and terminating instances, and for consoles and reservations."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.capture_state = "SUCCEEDED"
        """The state that console histories reach."""
        self.histories: dict[str, str] = {}
        """The instance of each console history that has not been deleted."""

    def handle(self, environ: dict[str, Any], body: bytes) -> Reply:
        method, path = environ["REQUEST_METHOD"], urlsplit(environ["PATH_INFO"]).path.removeprefix("/20160918/")
        query = {name: values[0] for name, values in parse_qs(environ["QUERY_STRING"]).items()}
        call = f"{method} {path}"
        self.requests.append((call, body))
        for prefix, error in self.errors.items():
            if call.startswith(prefix):
                return error
        match method, path.split("/"):
            case "POST", ["instances"]:
                return self._launch_instance(environ["HTTP_OPC_RETRY_TOKEN"], json.loads(body))
            case "GET", ["instances"]:
                instances = [self._instance(instance) for instance in self.world.listed("eu-frankfurt-1")]
                return _page(
                    [item for item in instances if query.get("displayName") in (None, item["displayName"])], query
                )
            case "GET", ["instances", machine]:
                for instance in self.world.listed("eu-frankfurt-1"):
                    if instance.id == machine:
                        return _json(self._instance(instance))
                raise CallFailed("NOT_FOUND", "")
            case "DELETE", ["instances", _] if self.termination_errors:
                return self.termination_errors.popleft()
            case "DELETE", ["instances", machine]:
                self.world.terminate(machine)
                return Reply(204, b"", {})
            case "GET", ["workRequests"]:
                failed = self.world.instances[query["resourceId"]].reason not in (None, "RECLAIMED")
                return _json([_work_request(query["resourceId"], "FAILED" if failed else "SUCCEEDED")])
            case "GET", ["workRequests", request, "errors"]:
                reason = self.world.instances[request.removeprefix("request-")].reason
                _, code, message = OCI_ERRORS["UNKNOWN" if reason == "TERMINATED" else str(reason)]
                return _json([{"code": code, "message": message, "timestamp": "2026-01-01T00:00:00Z"}])
            case "GET", ["computeCapacityReservations", name] if name in self.reservations:
                return _json(_oci_reservation(name, self.reservations[name]))
            case _, ["instanceConsoleHistories", *rest]:
                return self._console_history(method, rest, query, body)
            case "GET", ["computeCapacityReservations", _]:
                raise CallFailed("NOT_FOUND", "")
            case _:
                return Reply(404, b"", {})

    def refusal(self, failed: CallFailed) -> Reply:
        return oci_error(*OCI_ERRORS[failed.kind])

    def bad_request(self, error: BadRequest) -> Reply:
        return oci_error(400, error.code, str(error))

    def create(self, launch: LaunchCall) -> str:
        request = launch[1]
        name = json.loads(request.user_data).get("capacityReservationId")
        if name:
            reservation = self.reservations.get(name)
            if reservation is None or reservation.expired:
                raise CallFailed("NOT_FOUND", "")
            # OCI documents no code for a full or mismatched reservation, so this is the least helpful one.
            matches = (request.instance_type, request.zone) == (reservation.instance_type, reservation.zone)
            usable = matches and reservation.used < reservation.count
            require(usable, "InvalidParameter", "The reservation cannot be used.")
        return f"ocid1.instance.oc1.eu-frankfurt-1.{next(NUMBERS)}"

    def _launch_instance(self, token: str, details: Mapping[str, Any]) -> Reply:
        require(0 < len(token) <= 64, "InvalidParameter", "opc-retry-token must have 1 to 64 characters")
        check_launch_instance(details)
        instance = self.world.launch((token, self._request(details), details["freeformTags"]))
        reservation = self.reservations.get(details.get("capacityReservationId", ""))
        if reservation is not None and instance not in reservation.instances:
            reservation.instances.append(instance)
        reply = _json({**self._instance(instance), "lifecycleState": "PROVISIONING"})
        self._fail_late(instance)
        return reply

    def _console_history(self, method: str, path: list[str], query: Mapping[str, str], body: bytes) -> Reply:
        match method, path:
            case "POST", []:
                details = json.loads(body)
                check_oci_model(details, "CaptureConsoleHistoryDetails")
                if details["instanceId"] not in self.world.instances:
                    raise CallFailed("NOT_FOUND", "")
                history = f"ocid1.consolehistory.oc1.eu-frankfurt-1.{next(NUMBERS)}"
                self.histories[history] = details["instanceId"]
                return _json({"id": history, "instanceId": details["instanceId"], "lifecycleState": "REQUESTED"})
            case "GET", [history] if history in self.histories:
                return _json(
                    {"id": history, "instanceId": self.histories[history], "lifecycleState": self.capture_state}
                )
            case "GET", [history, "data"] if history in self.histories and self.capture_state == "SUCCEEDED":
                offset, length = int(query.get("offset", 0)), int(query.get("length", OCI_CONSOLE_DEFAULT_BYTES))
                return Reply(200, self.console.encode()[offset : offset + length], {"Content-Type": "text/plain"})
            case "DELETE", [history] if history in self.histories:
                del self.histories[history]
                return Reply(204, b"", {})
            case _:
                raise CallFailed("NOT_FOUND", "")

    def _request(self, details: Mapping[str, Any]) -> MachineRequest:
        return MachineRequest(
            node="",
            pool="",
            tier="",
            region="eu-frankfurt-1",
            zone=details["availabilityDomain"],
            instance_type=details["shape"],
            image=details["sourceDetails"]["imageId"],
            user_data=json.dumps(details, sort_keys=True),
        )

    def _instance(self, instance: SimInstance) -> dict[str, Any]:
        state = "TERMINATED" if self.world.is_off(instance) else "TERMINATING" if instance.ended else "RUNNING"
        if instance.stopped and not instance.ended:
            state = "STOPPED"
        created = datetime.fromtimestamp(instance.launched_at, UTC).isoformat()
        return {
            **json.loads(instance.request.user_data),
            "id": instance.id,
            "lifecycleState": state,
            "timeCreated": created,
        }


def _oci_reservation(name: str, reservation: Reservation) -> dict[str, Any]:
    config = {"instanceShape": reservation.instance_type, "reservedCount": reservation.count}
    return {
        "id": name,
        "availabilityDomain": reservation.zone,
        "lifecycleState": "DELETED" if reservation.expired else "ACTIVE",
        "instanceReservationConfigs": [{**config, "usedCount": reservation.used}],
    }


def _work_request(machine: str, status: str) -> dict[str, Any]:
    fields = {"id": f"request-{machine}", "status": status, "operationType": "LaunchInstance", "resources": []}
    return {**fields, "percentComplete": 100.0, "compartmentId": "c", "timeAccepted": "2026-01-01T00:00:00Z"}


def _page(items: list[Any], query: Mapping[str, str]) -> Reply:
    first, limit = int(query.get("page", 0)), int(query.get("limit", 100))
    reply = _json(items[first : first + limit])
    more = {"opc-next-page": str(first + limit)} if len(items) > first + limit else {}
    return reply._replace(headers={**reply.headers, **more})


def _json(value: object, status: int = 200) -> Reply:
    return Reply(status, json.dumps(value).encode(), {"Content-Type": "application/json"})


def oci_error(status: int, code: str, message: str) -> Reply:
    return _json({"code": code, "message": message}, status)


OCI_BUSY = oci_error(409, "Conflict", "The instance is being modified. Try again later.")
OCI_NOT_AUTHORIZED = oci_error(*OCI_ERRORS["NOT_FOUND"])
"""A missing permission looks like a missing instance."""
EC2_BUSY = ec2_error(400, "IncorrectInstanceState", "The instance is not in a state from which it can be terminated.")
