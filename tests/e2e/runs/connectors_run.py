"""Runs the conformance suite against every built-in connector, and measures the memory of an idle instance and the
rate of each sink against its target's own bulk load."""

import pathlib
import sys
import tempfile
import traceback

import connector_suite as suite
from hulse import Server
from long_runs import Options

MAX_IDLE_MB = 30
# These sinks must reach this share of the rate of their target's bulk load.
MIN_SHARES = {"jdbc-postgres": 0.7, "elastic_search": 0.7}


def run(target, options, folder):
    """Returns the figures of one connector, and its misses."""
    figures, idle, rate, bulk = [], [], None, None
    with Server(folder / "broker").running() as server, suite.Bench(server, target(folder / "target")) as bench:
        if options.part != "rate":
            idle.append(suite.check(bench, options.records))
            figures.append(f"passed, idle {idle[-1]:.1f} MB")
        if options.part != "faults" and target.kind == "sink":
            rate, bulk, megabytes = suite.measure_sink(bench, options.records)
            idle.append(megabytes)
            figures.append(f"idle after a load {megabytes:.1f} MB, {rate:,.0f} records/s")
    misses = [f"more than {MAX_IDLE_MB} MB when idle"] if max(idle, default=0) > MAX_IDLE_MB else []
    if bulk:
        figures.append(f"{rate / bulk:.0%} of the bulk load's {bulk:,.0f}")
        if rate / bulk < MIN_SHARES.get(target.connector, 0):
            misses.append(f"less than {MIN_SHARES[target.connector]:.0%} of the bulk load's rate")
    return ", ".join(figures) or "no rate", misses


def main():
    targets = {target.__name__: target for target in suite.all_targets()}
    parser = Options("soak connectors", __doc__)
    parser.add("--records", 100_000, "for each connector")
    parser.add_list("--only", targets, "the targets")
    parser.add("--part", about="only the suite, or only the rates (default: both)", choices=["faults", "rate"])
    parser.add("--hulse-io", about="the program to test (default: a release build)", metavar="PROGRAM")
    options = parser.parse_args()
    suite.use_hulse_io(options.hulse_io)
    failures = []
    for name in options.only:
        target = targets[name]
        print(f"{target.kind} {target.connector} ({name}): ", end="", flush=True)
        figures, misses = "not run", [f"{target.missing()} is not installed"]
        if not target.missing():
            with tempfile.TemporaryDirectory() as folder:
                try:
                    figures, misses = run(target, options, pathlib.Path(folder))
                except Exception:
                    figures, misses = f"FAILED\n{traceback.format_exc()}", ["the suite has failed"]
        print(figures, flush=True)
        failures += [f"{name}: {miss}" for miss in misses]
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
