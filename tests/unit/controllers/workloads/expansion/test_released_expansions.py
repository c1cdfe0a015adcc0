"""Specs stored by an earlier release expand to the same jobs, so an upgrade restarts nothing."""

from __future__ import annotations

import json
from typing import Any

import pytest

from rmctl.controllers.providers.agent_commands import StartRequest
from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.controllers.workloads.expansion.service_jobs import expand_service
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.template import TemplateSpec
from tests.architecture.tree import ROOT

# The jobs in these files are the output of the release in the name. Never regenerate them.
FILES = sorted((ROOT / "tests" / "data").glob("expansions-*.json"))
CASES = [case for path in FILES for case in json.loads(path.read_text(encoding="utf-8"))]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_job_specs_run_fingerprints_and_start_requests_are_unchanged(case: dict[str, Any]) -> None:
    templates = {"web": TemplateSpec.model_validate(case["template"])} if case["template"] else {}
    if case["kind"] == "bundle":
        jobs = expand("web", BundleSpec.model_validate(case["spec"]), templates)
    else:
        jobs = (expand_service("web", NodeServiceSpec.model_validate(case["spec"]), templates),)
    for job, released in zip(jobs, case["jobs"], strict=True):
        start = StartRequest("default", "web", "uid", "instance", "primary", 1, job.spec).to_document()["spec"]
        current = {"spec": job.document, "run": run_fingerprint(job.spec), "start": start}
        assert canonical({part: current[part] for part in released}) == canonical(released)
