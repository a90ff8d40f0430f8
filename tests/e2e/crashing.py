"""A cluster of ZooKeeper and bookies of ours, and programs on it that ask for crashes and restarts."""

import os
import subprocess

import cluster
from hulse import HERE

# The developer commands; among them are programs with our own client.
XTASK = os.environ.get("HULSE_XTASK", "target/debug/devtools")


def start_bookies(folder, bookies=4, **settings):
    """A cluster without brokers, set up as BookKeeper's shell does it."""
    zookeeper = cluster.zookeeper(folder / "zookeeper")
    zookeeper.initialize()
    return cluster.Cluster(folder, zookeeper, [HERE] * bookies, uri=zookeeper.uri, **settings)


def play(running, command, answer=lambda *order: None):
    """What the program prints; it has to end well. `kill PORT` and `start PORT` are orders that it waits for; others are up to
    `answer`, which returns a line, or nothing if it was no order."""
    bookies = {str(bookie.port): bookie for bookie in running.bookies}
    program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    said = []
    try:
        for line in program.stdout:
            said.append(line.rstrip("\n"))
            match line.split():
                case ["kill", port]:
                    bookies[port].kill9()
                    reply = "done"
                case ["start", port]:
                    bookies[port].start()
                    reply = "done"
                case order:
                    reply = answer(*order)
            if reply:
                print(reply, file=program.stdin, flush=True)
        assert program.wait(timeout=60) == 0, "\n".join(said)[-8000:]
    finally:
        program.kill()
    return said
