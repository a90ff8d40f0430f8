"""From an archive of `cargo xtask package` to the first message, ten times on a clean folder: how long each step takes."""

import argparse
import pathlib
import statistics
import subprocess
import tempfile
import time

from hulse import Server


def steps(archive, folder):
    """Seconds to unpack, from the start until the server says that it is ready, and from there to the first receipt."""
    begin = time.monotonic()
    subprocess.run(["tar", "-xzf", archive, "-C", folder, "--strip-components=1"], check=True)
    # Else the first sync of the server would wait for the binary, too.
    subprocess.run(["sync", folder / "hulse"], check=True)
    server = Server(folder / "data", binary=folder / "hulse").start(wait=False)
    try:
        assert "is ready" in server.process.stdout.readline(), server.log_text()
        ready = time.monotonic()
        subprocess.run([folder / "pulsar-client", "--url", server.url, "produce", "t", "-m", "hello"], check=True, capture_output=True)
        return server.started - begin, ready - server.started, time.monotonic() - ready
    finally:
        server.stop()


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("archive")
    archive, runs = options.parse_args().archive, []
    for _ in range(10):
        with tempfile.TemporaryDirectory() as folder:
            runs.append(steps(archive, pathlib.Path(folder)))
    print("| step | median, ms | longest, ms |\n|--|--|--|")
    for step, seconds in zip(("unpack", "start until ready", "publish with `pulsar-client`"), zip(*runs)):
        print(f"| {step} | {1000 * statistics.median(seconds):.1f} | {1000 * max(seconds):.1f} |")


if __name__ == "__main__":
    main()
