"""How long adds take while a bookie is killed: by our client and by the original's, in turn on the same bookies."""

import argparse
import pathlib
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).parent))

import languages  # noqa: E402
from crashing import XTASK, play, start_bookies  # noqa: E402


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bookies", type=int, default=4, help="with three, nobody can take over")
    parser.add_argument("--rounds", type=int, default=1)
    arguments = parser.parse_args()
    # With nobody to take over, the original's writer ends its ledger unless it is told to go on.
    original = ["outage"] if arguments.bookies > 3 else ["outage", "go-on"]
    programs = {
        "hulse": lambda uri: [XTASK, "ledgers", "outage", uri],
        "original": lambda uri: [*languages.bookkeeper(), uri, *original],
    }
    with tempfile.TemporaryDirectory() as folder:
        running = start_bookies(pathlib.Path(folder), arguments.bookies)
        try:
            for _ in range(arguments.rounds):
                for name, command in programs.items():
                    measure(running, name, command(running.uri))
        finally:
            running.stop()


def measure(running, name, command):
    for line in play(running, command):
        if line.startswith("w"):
            print(f"{name} {line}", flush=True)
    for bookie in running.bookies:
        if bookie.process.poll() is not None:
            bookie.start()


if __name__ == "__main__":
    main()
