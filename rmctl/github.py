"""The GitHub client for definitions.

Requires an extra: `pip install '.[github]'` in a checkout, or `pip install 'rmctl-fleet[github] @ git+URL'`.
"""

from rmctl.controllers.providers.github import (
    API,
    Checks,
    GitHub,
    NotAuthorised,
    PullRequest,
    RateLimited,
    connected,
    site,
)

__all__ = ["API", "Checks", "GitHub", "NotAuthorised", "PullRequest", "RateLimited", "connected", "site"]
