"""Describes a branch's rulesets and classic protection in the words of a status message."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rmctl.controllers.providers.forge import SIGNED_COMMITS, BranchRules, describe_approvals
from rmctl.controllers.providers.git_remote import EMAIL

PROTECTION_QUERY = """query($owner: String!, $name: String!, $ref: String!) {
  repository(owner: $owner, name: $name) { ref(qualifiedName: $ref) { refUpdateRule {
    requiredApprovingReviewCount requiresCodeOwnerReviews requiresConversationResolution requiresSignatures
  } } }
}"""
"""The REST API shows classic protection only to administrators."""
CODE_OWNERS = "a code owner's approval"
CONVERSATIONS = "resolved conversations"
CLASSIC_RULES = {
    "requiresCodeOwnerReviews": CODE_OWNERS,
    "requiresConversationResolution": CONVERSATIONS,
    "requiresSignatures": SIGNED_COMMITS,
}
REVIEW_RULES = {
    "require_code_owner_review": CODE_OWNERS,
    "require_last_push_approval": "approval of the last push",
    "required_review_thread_resolution": CONVERSATIONS,
    "required_reviewers": "specific teams' approvals",
}
RULE_TYPES = {
    "required_signatures": SIGNED_COMMITS,
    "update": "permission to update it",
    "merge_queue": "GitHub's merge queue",
    "required_deployments": "successful deployments",
    "workflows": "specific workflows",
    "commit_author_email_pattern": "matching author addresses",
    "committer_email_pattern": "matching committer addresses",
    "commit_message_pattern": "matching commit messages",
}
UNLISTED_TYPES = frozenset({"creation", "deletion", "non_fast_forward", "pull_request", "required_status_checks"})
"""These never block a merge, or are reported in more detail."""
OWN_METADATA = {
    "commit_author_email_pattern": (EMAIL,),
    "committer_email_pattern": (EMAIL,),
    "commit_message_pattern": ("Merge main into topic", "Repair test"),
}
"""Samples of what each rule would examine in rmctl's commits."""


def describe_rules(rules: Sequence[Any], protection: Mapping[str, Any], merge_method: str) -> BranchRules:
    """`rules` come from rulesets, and `protection` from `PROTECTION_QUERY`."""
    reviews = [rule.get("parameters", {}) for rule in rules if rule["type"] == "pull_request"]
    required = {phrase for field, phrase in CLASSIC_RULES.items() if protection.get(field)}
    required |= {phrase for field, phrase in REVIEW_RULES.items() if any(each.get(field) for each in reviews)}
    required |= {_name_of(rule) for rule in rules if rule["type"] not in UNLISTED_TYPES}
    counts = [each.get("required_approving_review_count", 0) for each in reviews]
    approvals = max([protection.get("requiredApprovingReviewCount") or 0, *counts])
    against_own_commits = required & {SIGNED_COMMITS}
    if merge_method != "squash":  # GitHub examines only the commits that reach the branch
        against_own_commits |= {_name_of(rule) for rule in rules if _rejects_own_metadata(rule)}
    return BranchRules(
        for_merging=(*describe_approvals(approvals), *sorted(required)),
        against_own_commits=tuple(sorted(against_own_commits)),
        reviews_every_push=any(map(_reviews_every_push, reviews)),
    )


def _name_of(rule: Mapping[str, Any]) -> str:
    return RULE_TYPES.get(rule["type"]) or str(rule["type"]).removeprefix("required_").replace("_", " ")


def _rejects_own_metadata(rule: Mapping[str, Any]) -> bool:
    if rule["type"] not in OWN_METADATA or "parameters" not in rule:
        return False
    parameters = rule["parameters"]
    literal = re.escape(parameters["pattern"])
    patterns = {"starts_with": f"^{literal}", "ends_with": f"{literal}$", "contains": literal}
    try:
        pattern = re.compile(patterns.get(parameters["operator"], parameters["pattern"]))
    except re.error:  # GitHub's syntax is RE2's
        return False
    is_negated = bool(parameters.get("negate"))
    return any(bool(pattern.search(text)) == is_negated for text in OWN_METADATA[rule["type"]])


def _reviews_every_push(parameters: Mapping[str, Any]) -> bool:
    if not parameters.get("required_approving_review_count"):
        return False
    return bool(parameters.get("dismiss_stale_reviews_on_push") or parameters.get("require_last_push_approval"))
