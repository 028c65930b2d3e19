"""Measures the resources that a process uses, for the report of a dry run."""

import os
import sys
from pathlib import Path

from mosec.log import internal_logger


def cpu_seconds(pid: int | None) -> float:
    """Returns the CPU time of a process's threads, or zero if the process has exited."""
    if sys.platform == "darwin":
        return _usage_on_macos(pid)[0]
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
        return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9
    except OSError:
        return _cpu_seconds_in_ticks(pid)


def _cpu_seconds_in_ticks(pid: int | None) -> float:
    """Returns the CPU time in the kernel's coarser unit, for kernels without `schedstat`."""
    try:
        # Skip the process name, because it may contain spaces. State is field 3, utime 14 and stime 15.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def max_rss_bytes(pid: int | None) -> int:
    if sys.platform == "darwin":
        return _usage_on_macos(pid)[1]
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    kilobytes = [line.split()[1] for line in lines if line.startswith("VmHWM:")]
    return int(kilobytes[0]) * 1024 if kilobytes else 0


def _usage_on_macos(pid: int | None) -> tuple[float, int]:
    """Returns the CPU time and the maximum memory, which includes that on the GPU."""
    import ctypes

    system = ctypes.CDLL("/usr/lib/libSystem.B.dylib")
    info = (ctypes.c_uint64 * 37)()  # `rusage_info_v4` in sys/resource.h
    if pid is None or system.proc_pid_rusage(pid, 4, info) != 0:
        return 0.0, 0
    user_time, system_time, resident_size, max_footprint = info[2], info[3], info[8], info[30]
    # Under Rosetta, `mach_timebase_info` does not give the unit of these times.
    frequency, size = ctypes.c_uint64(10**9), ctypes.c_size_t(8)
    system.sysctlbyname(b"hw.tbfrequency", ctypes.byref(frequency), ctypes.byref(size), None, ctypes.c_size_t(0))
    return (user_time + system_time) / frequency.value, max(resident_size, max_footprint)


def gpu_memory(pid: int | None) -> dict[str, int]:
    """Returns the GPU memory of a process. Empty if `pynvml` is not installed or the process does not use a GPU."""
    try:
        import pynvml
    except ImportError:
        return {}
    try:
        pynvml.nvmlInit()
        for index in range(pynvml.nvmlDeviceGetCount()):
            device = pynvml.nvmlDeviceGetHandleByIndex(index)
            for process in pynvml.nvmlDeviceGetComputeRunningProcesses(device):
                if process.pid == pid:
                    total = pynvml.nvmlDeviceGetMemoryInfo(device).total
                    return {"gpu_memory_used_bytes": process.usedGpuMemory or 0, "gpu_memory_total_bytes": total}
    except pynvml.NVMLError as error:
        internal_logger().debug("failed to read the GPU memory: %s", error)
    return {}
