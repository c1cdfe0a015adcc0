"""Validates a template."""

from __future__ import annotations

from rmctl.controllers.admission.expanded_jobs import job_warnings
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref


def validate_template(_ref: Ref, spec: TemplateSpec, _lookups: Lookups) -> list[str]:
    return list(job_warnings("spec", spec, spec.requirements))
