"""Support for listing across projects, including the hint about resources in other projects."""

from __future__ import annotations

from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import on_terminal, print_info

OTHER_PROJECTS_COUNT_LIMIT = 100
"""The maximum number of resources fetched from other projects in order to count them."""


def all_projects_with_name_error() -> UsageError:
    """Return the error for combining -A with a resource name, which is unique only within a project."""
    return UsageError("-A cannot be combined with a name", hint="use -n PROJECT to select the project")


def other_projects_query(session: Session, fields: str = "") -> dict[str, str]:
    """Build a query for the resources that match `fields` outside the session's project."""
    other = f"metadata.namespace!={session.project}"
    return {"fieldSelector": f"{fields},{other}" if fields else other, "limit": str(OTHER_PROJECTS_COUNT_LIMIT)}


def report_other_projects(count: int) -> None:
    """On a terminal, report how many resources the list omits because they belong to other projects."""
    if count and on_terminal():
        at_least = "at least " if count >= OTHER_PROJECTS_COUNT_LIMIT else ""
        print_info(f"{at_least}{count} more in other projects; use -A to list them")
