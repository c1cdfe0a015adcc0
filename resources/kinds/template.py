"""Template: defaults for job entries, and images to pre-pull on hot spares."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar

from pydantic import model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.field_uses import Use
from rmctl.resources.kinds.job_entry import NO_SCHEDULE, REFUSED_FIELDS, GivenWork, JobEntry, PartialRequirements
from rmctl.resources.kinds.job_fields.files import MAX_TEMPLATE_BYTES, size_problem, total_size
from rmctl.resources.model import Text
from rmctl.resources.records.images import short_reference
from rmctl.resources.resource import ManagedResource, Spec, Status


class TemplateSpec(GivenWork, Spec):
    """Defaults for job entries that refer to this template or share its name."""

    mirrors = (JobEntry,)
    refused_fields: ClassVar[Mapping[str, str]] = {**REFUSED_FIELDS, "schedule": NO_SCHEDULE}
    images: Annotated[tuple[Text, ...], Use("nextStart", "revert")] = ()
    """Additional container images that these jobs use. Hot spares pull them in advance, and the scheduler prefers nodes
    that have them."""
    requirements: PartialRequirements = PartialRequirements()
    """The resources that the jobs need, and their failure policy. An entry with its own `requirements` inherits only
    `requiredCapacity` and `onRuntimeFailure`."""

    @model_validator(mode="after")
    def _size(self) -> TemplateSpec:
        problem = size_problem(total_size(self.files), MAX_TEMPLATE_BYTES)
        if problem is not None:
            raise InvalidField("files", problem)
        return self

    @property
    def all_images(self) -> frozenset[str]:
        """All images that the template's jobs need: `images` plus `image`."""
        return frozenset(map(short_reference, (*self.images, *([self.image] if self.image else ()))))


class TemplateStatus(Status):
    """The observed state of a template."""

    images: tuple[str, ...] = ()
    """The value of `spec.images` at the last reconcile."""
    awaited: str = ""
    """A bundle or node service that is still rolling out this generation, as KIND/NAME."""
    paused: tuple[str, ...] = ()
    """The bundles and node services that are paused at a canary and are the only ones holding up this generation, as
    KIND/NAME."""


class Template(ManagedResource[TemplateSpec, TemplateStatus]):
    """A template resource."""
