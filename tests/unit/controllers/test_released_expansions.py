"""Specs stored by an earlier release expand to the same jobs, so an upgrade restarts nothing."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.workloads.expansion import expand, run_fingerprint
from rmctl.controllers.workloads.service_jobs import expand_service
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.template import TemplateSpec

# The job specs and run fingerprints in this file are the output of that release. Never regenerate them.
CASES = json.loads((Path(__file__).parents[2] / "data" / "expansions-2f846c80.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_job_specs_and_run_fingerprints_are_unchanged(case: dict[str, Any]) -> None:
    templates = {"web": TemplateSpec.model_validate(case["template"])} if case["template"] else {}
    if case["kind"] == "bundle":
        jobs = expand("web", BundleSpec.model_validate(case["spec"]), templates)
    else:
        jobs = (expand_service("web", NodeServiceSpec.model_validate(case["spec"]), templates),)
    assert canonical([{"spec": job.document, "run": run_fingerprint(job.spec)} for job in jobs]) == canonical(
        case["jobs"]
    )
