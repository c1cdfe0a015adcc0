"""Opens a CUDA context and an encoder session on each visible GPU, and prints `STATE<TAB>ID<TAB>MESSAGE` for each.

This file is sent to the node and run there by any Python 3, so it uses only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import re
import struct
import subprocess
import sys
from ctypes import byref, c_void_p

WITHOUT_ENCODER = re.compile(r"\b(A30|A[18]00|G?H(20|[128]00)|G?B[123]00)\b")
CUDA_ADVICE = {
    2: "another process has filled the GPU's memory; see nvidia-smi",
    46: "the GPU is in use in exclusive mode; see nvidia-smi",
    802: "start nvidia-fabricmanager, in the driver's version",
    803: "the driver's library and kernel module differ; reboot the machine",
}
NVENC_API = 11 | 1 << 24
NVENC_FUNCTIONS, NVENC_DESTROY, NVENC_OPEN = 319, 28, 30
"""The size of NV_ENCODE_API_FUNCTION_LIST and the positions of two functions in it, in pointers."""
NVENC_PARAMETER_BYTES, NVENC_CUDA_DEVICE = 1552, 1
NVENC_SESSION_LIMIT = (10, 21)


class ProbeFailed(Exception):
    """The message says what to do."""


def main() -> None:
    """Probe each GPU in its own process, because a process sees only one MIG instance, and a driver can crash it."""
    ids, visible = os.environ["RM_DEVICES"].split(","), os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    for device, entry in zip(ids, visible):  # noqa: B905 - `strict` needs Python 3.10
        environment = dict(os.environ, CUDA_VISIBLE_DEVICES=entry)
        child = subprocess.run([sys.executable, __file__, "one"], env=environment, capture_output=True, check=False)
        message = child.stdout.decode().strip() or f"the probe crashed with status {child.returncode}; see dmesg"
        print("FAIL" if child.returncode else "ok", device, message, sep="\t", flush=True)


def probe() -> str:
    cuda = _load("libcuda.so.1")
    device, context, name = ctypes.c_int(), c_void_p(), ctypes.create_string_buffer(256)
    _call(cuda, "cuInit", 0)
    _call(cuda, "cuDeviceGet", byref(device), 0)
    _call(cuda, "cuDeviceGetName", name, len(name), device)
    _call(cuda, "cuCtxCreate_v2", byref(context), 0, device)
    model = name.value.decode()
    if WITHOUT_ENCODER.search(model):
        return f"{model}: opened a CUDA context; this model has no video encoder"
    _open_encoder(context)
    return f"{model}: opened a CUDA context and an encoder session"


def _load(name: str) -> ctypes.CDLL:
    try:
        return ctypes.CDLL(name)
    except OSError:
        remedy = "install the NVIDIA driver's compute and encode libraries and, for containers, its Container Toolkit"
        raise ProbeFailed(f"cannot load {name}: {remedy}") from None


def _call(cuda: ctypes.CDLL, function: str, *arguments: object) -> None:
    if code := getattr(cuda, function)(*arguments):
        raise ProbeFailed(f"{function} returned CUDA error {code}: {CUDA_ADVICE.get(code, 'see nvidia-smi and dmesg')}")


def _open_encoder(context: c_void_p) -> None:
    functions, encoder = (ctypes.c_size_t * NVENC_FUNCTIONS)(_version(2)), c_void_p()
    parameters = struct.pack("IIPPI", _version(1), NVENC_CUDA_DEVICE, context.value, 0, NVENC_API)
    code = _load("libnvidia-encode.so.1").NvEncodeAPICreateInstance(functions)
    if not code:
        open_session = ctypes.CFUNCTYPE(ctypes.c_int, c_void_p, c_void_p)(functions[NVENC_OPEN])
        code = open_session(ctypes.create_string_buffer(parameters, NVENC_PARAMETER_BYTES), byref(encoder))
    if code:
        remedy = "all of its sessions are in use" if code in NVENC_SESSION_LIMIT else "update the NVIDIA driver"
        raise ProbeFailed(f"CUDA works, but the video encoder returned error {code}: {remedy}")
    ctypes.CFUNCTYPE(ctypes.c_int, c_void_p)(functions[NVENC_DESTROY])(encoder)


def _version(revision: int) -> int:
    return NVENC_API | revision << 16 | 7 << 28


if __name__ == "__main__":
    try:
        print(probe()) if sys.argv[1:] else main()
    except ProbeFailed as failure:
        print(failure)
        sys.exit(1)
