"""The GitHub client for definitions.

Its dependencies are optional: see docs/install.md#extras.
"""

from rmctl.controllers.providers.forge import NotAuthorised, RateLimited
from rmctl.controllers.providers.github import API, Checks, GitHub, PullRequest, connected, site

__all__ = ["API", "Checks", "GitHub", "NotAuthorised", "PullRequest", "RateLimited", "connected", "site"]
