"""The environment variables that decide which GPUs a job sees."""

from __future__ import annotations

from collections.abc import Mapping

GPU_VARIABLES: Mapping[str, str] = {"CUDA_VISIBLE_DEVICES": "", "NVIDIA_VISIBLE_DEVICES": "void"}
"""Each with its value for "no GPU". CUDA reads the first, and NVIDIA's container runtime the second."""
