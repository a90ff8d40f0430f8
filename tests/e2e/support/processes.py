"""What a running process has used, as Linux reports it."""

import contextlib
import pathlib
import time


def cpu_seconds(*pids: int) -> float:
    """The CPU time of all threads of these processes, without that of their children."""
    # This is the clock that `clock_getcpuclockid` returns. It is much finer than the ticks in `/proc`.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


class CpuMeter:
    """Measures the CPU time of some processes from its creation on."""

    def __init__(self, *pids: int) -> None:
        self.pids, self.seconds = pids, cpu_seconds(*pids)

    def lap(self) -> float:
        """Returns the seconds since the previous call, or since the creation."""
        before, self.seconds = self.seconds, cpu_seconds(*self.pids)
        return self.seconds - before


def status_mb(pid: int, key: str) -> float:
    """A size from the status of a process, such as `VmRSS`."""
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().split(f"{key}:")[1].split()[0]) / 1024


def peak_mb(pid: int) -> float:
    """The most resident memory since the start."""
    return status_mb(pid, "VmHWM")


def written_mb(pid: int) -> float:
    """What a process has sent to the disks since its start."""
    return int(pathlib.Path(f"/proc/{pid}/io").read_text().split("write_bytes:")[1].split()[0]) / 2**20


def disk_mb(folder: str | pathlib.Path) -> float:
    """The space that the files below a directory take."""
    blocks = 0
    for file in pathlib.Path(folder).rglob("*"):
        # A running server may delete or recycle a file after the listing.
        with contextlib.suppress(FileNotFoundError):
            blocks += file.stat().st_blocks
    return blocks * 512 / 2**20
