"""The public API for writing placement plugins."""

from rmctl.placement.node import NodeView
from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.placement.request import Request

__all__ = ["NodeView", "Plugin", "Request", "Scorer"]
