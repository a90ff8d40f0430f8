"""What a running process has used, as Linux reports it."""

import pathlib
import time


def cpu_seconds(*pids: int) -> float:
    """The CPU time of all threads of these processes, without that of their children."""
    # This is the clock that `clock_getcpuclockid` returns. It is much finer than the ticks in `/proc`.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def status_mb(pid: int, key: str) -> float:
    """A size from the status of a process, such as `VmRSS`."""
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().split(f"{key}:")[1].split()[0]) / 1024


def peak_mb(pid: int) -> float:
    """The most resident memory since the start."""
    return status_mb(pid, "VmHWM")
