"""`resources/records/effect_kinds.py` is the only place that spells out a built-in effect kind."""

from __future__ import annotations

import re
from typing import get_args

from rmctl.api.agents.result_copies import ResultDriver
from rmctl.controllers.providers.agent_driver import AgentDriver
from rmctl.controllers.providers.certificates import CertificateDriver
from rmctl.controllers.providers.elastic_ips import ElasticIpDriver
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.providers.message_delivery import MessageDriver
from rmctl.resources.records.copy_requests import CopyRequest
from rmctl.resources.records.effect_kinds import COPY_EFFECTS, TRAITS
from tests.architecture.tree import modules, relative_path


def test_the_drivers_support_exactly_the_declared_kinds():
    drivers = (AgentDriver, CertificateDriver, ElasticIpDriver, MachineDriver, MessageDriver, ResultDriver)
    assert sorted(kind for driver in drivers for kind in driver.safe) == sorted(TRAITS)


def test_every_request_for_a_volumes_copy_is_declared():
    assert {request.__name__ for request in get_args(CopyRequest)} - {"VolumeStream"} == COPY_EFFECTS


def test_no_other_file_spells_out_a_kind():
    spelled = re.compile(f'"(?:{"|".join(TRAITS)})"')
    sources = modules("resources", "store", "controllers", "api", "cli")
    offenders = [relative_path(path) for path in sources if spelled.search(path.read_text(encoding="utf-8"))]
    assert offenders == ["resources/records/effect_kinds.py"]
