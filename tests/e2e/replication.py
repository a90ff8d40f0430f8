"""How fast auto-recovery copies what a killed bookie had, and how long adds take meanwhile."""

import argparse
import pathlib
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from crashing import XTASK, play, start_bookies  # noqa: E402


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="written before; the bookies hold it three times")
    parser.add_argument("--batch", type=int, help="rereplicationEntryBatchSize")
    parser.add_argument("--rate", type=int, help="replicationRateByBytes")
    arguments = parser.parse_args()
    given = {"rereplicationEntryBatchSize": arguments.batch, "replicationRateByBytes": arguments.rate}
    settings = {"autoRecoveryDaemonEnabled": "true", **{key: value for key, value in given.items() if value}}
    with tempfile.TemporaryDirectory() as folder:
        running = start_bookies(pathlib.Path(folder), **settings)
        for bookie in running.bookies:
            # In the end they stop one after the other, and what those had is missed.
            bookie.announce("replicat")
        try:
            command = [XTASK, "ledgers", "replication", running.uri, "--megabytes", str(arguments.megabytes)]
            print("\n".join(line for line in play(running, command) if not line.startswith("kill ")))
        finally:
            running.stop()


if __name__ == "__main__":
    main()
