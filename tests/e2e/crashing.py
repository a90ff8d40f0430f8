"""A cluster of ZooKeeper and bookies of ours, and programs on it that ask for crashes and restarts."""

import os
import subprocess

from bookies import Bookie, ZooKeeper
from hulse import BINARY

# The developer commands; among them are programs with our own client.
XTASK = os.environ.get("HULSE_XTASK", "target/debug/devtools")


class Cluster:
    def __init__(self, folder, bookies=4, **settings):
        self.zookeeper = ZooKeeper(folder / "zookeeper").start()
        self.uri = self.zookeeper.uri
        shell = [BINARY, "shell", "--set", f"metadataServiceUri={self.uri}", "initnewcluster"]
        subprocess.run(shell, check=True, capture_output=True, timeout=60)
        self.bookies = {}
        for number in range(bookies):
            bookie = Bookie(folder / f"bookie{number}", self.uri, **settings)
            self.bookies[bookie.port] = bookie.start()

    def run(self, command, answer=lambda *order: None):
        """What the program prints; it has to end well. `kill PORT` and `start PORT` are orders that it waits for; others are up to
        `answer`, which returns a line, or nothing if it was no order."""
        program = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        said = []
        try:
            for line in program.stdout:
                said.append(line.rstrip("\n"))
                match line.split():
                    case ["kill", port]:
                        self.bookies[int(port)].kill9()
                        reply = "done"
                    case ["start", port]:
                        self.bookies[int(port)].start()
                        reply = "done"
                    case order:
                        reply = answer(*order)
                if reply:
                    print(reply, file=program.stdin, flush=True)
            assert program.wait(timeout=60) == 0, "\n".join(said)[-8000:]
        finally:
            program.kill()
        return said

    def stop(self):
        """Cleanly, with nothing in the logs that no test has announced."""
        for bookie in self.bookies.values():
            bookie.stop()
        self.zookeeper.stop()
        assert [bookie.unannounced() for bookie in self.bookies.values()] == [[]] * len(self.bookies)
