"""The environment variables that control which GPUs a job can see."""

from __future__ import annotations

import re
from collections.abc import Mapping

GPU_VARIABLES: Mapping[str, str] = {"CUDA_VISIBLE_DEVICES": "", "NVIDIA_VISIBLE_DEVICES": "void"}
"""Maps each variable to its "no GPU" value. CUDA reads the first, and NVIDIA's container runtime the second."""
GPU_UUID = re.compile(r"(GPU|MIG)-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches the ID of a GPU or MIG instance."""
