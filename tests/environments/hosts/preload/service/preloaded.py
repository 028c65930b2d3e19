"""Workers that describe their process. The variable FAULT selects a defect."""

import ctypes
import os
import signal
import subprocess
import time
from pathlib import Path

from mosec import Worker

IMPORTER = os.getpid()
FAULT = os.environ.get("FAULT")
print("imported with", os.environ.get("TOKEN"))


def hang():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    ctypes.CDLL(None).sleep(600)


def is_fork():
    return os.getpid() != IMPORTER


class Probe(Worker):
    @classmethod
    def preload(cls):
        cls.preloaded = True
        if FAULT == "open file":
            cls.file = open(__file__)  # noqa: SIM115
        if FAULT == "load fails":
            raise ValueError(f"no weights for {os.environ['TOKEN']}")
        if FAULT == "load hangs":
            hang()

    def __init__(self):
        if (FAULT == "fork fails" and is_fork()) or FAULT == "init fails":
            raise ValueError("no device")
        if FAULT == "fork hangs" and is_fork():
            hang()
        if FAULT == "fails once" and not (mark := Path.home() / "failed").exists():
            mark.touch()
            raise ConnectionError("the hub is down")

    def forward(self, request):
        found = {"pid": os.getpid(), "importer": IMPORTER, "id": self.worker_id, "preloaded": self.preloaded}
        match request:
            case "daemon":
                found["daemon"] = subprocess.Popen(["sleep", "600"], start_new_session=True).pid
            case "secrets":
                print("called with", os.environ["TOKEN"])
                found |= {"file": os.environ["FILE"], "length": len(Path(os.environ["FILE"]).read_text())}
            case "hang" if is_fork():
                hang()
            case "invalid":
                raise ValueError("invalid")
            case {"compile": seconds}:
                mask, end = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()), time.monotonic() + seconds
                while time.monotonic() < end:
                    pass
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            case "cuda":
                raise RuntimeError("CUDA error: device-side assert triggered")
            case {"read": path}:
                try:
                    return Path(path).read_text()
                except PermissionError:
                    return "denied"
        return found | {"gpus": os.environ.get("CUDA_VISIBLE_DEVICES")}


class AsyncProbe(Probe):
    async def forward(self, request):
        return Probe.forward(self, request)


class LoopProbe(AsyncProbe):
    def __init__(self):
        import needs_loop  # noqa: F401


class Caller(Worker):
    def __init__(self, callee):
        self.callee = callee

    async def forward(self, request):
        return {"pid": os.getpid(), "importer": IMPORTER, "callee": await self.callee(request)}
