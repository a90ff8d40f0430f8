"""Runs the conformance suite against every built-in connector, and measures the memory of an idle instance and the
rate of each sink against its target's own bulk load."""

import argparse
import os
import pathlib
import sys
import tempfile
import traceback

import connector_suite as suite
import languages
import wasm_support
from harness import ROOT
from hulse import Server

MAX_IDLE_MB = 30
# These sinks must reach this share of the rate of their target's bulk load.
MIN_SHARES = {"jdbc-postgres": 0.7, "elastic_search": 0.7}


def run(target, options, folder):
    """Returns the figures of one connector, and its misses."""
    figures, idle, rate, bulk = [], [], None, None
    server = Server(folder / "broker").start()
    try:
        with suite.Bench(server, target(folder / "target")) as bench:
            if options.part != "rate":
                idle.append(suite.check(bench, options.records))
                figures.append(f"passed, idle {idle[-1]:.1f} MB")
            if options.part != "faults" and target.kind == "sink":
                rate, bulk, megabytes = suite.measure_sink(bench, options.records)
                idle.append(megabytes)
                figures.append(f"idle after a load {megabytes:.1f} MB, {rate:,.0f} records/s")
    finally:
        server.stop()
    misses = [f"more than {MAX_IDLE_MB} MB when idle"] if max(idle, default=0) > MAX_IDLE_MB else []
    if bulk:
        figures.append(f"{rate / bulk:.0%} of the bulk load's {bulk:,.0f}")
        if rate / bulk < MIN_SHARES.get(target.connector, 0):
            misses.append(f"less than {MIN_SHARES[target.connector]:.0%} of the bulk load's rate")
    return ", ".join(figures) or "no rate", misses


def main():
    targets = {target.__name__: target for target in suite.all_targets()}
    parser = argparse.ArgumentParser(prog="cargo xtask soak connectors", description=__doc__)
    parser.add_argument("--records", type=int, default=100_000, help="for each connector (default: %(default)s)")
    parser.add_argument("--only", nargs="+", choices=targets, default=list(targets), help="the targets (default: all)")
    parser.add_argument("--part", choices=["faults", "rate"], help="only the suite, or only the rates (default: both)")
    parser.add_argument("--hulse-io", metavar="PROGRAM", help="the program to test (default: a release build)")
    options = parser.parse_args()
    if not options.hulse_io:
        print("building hulse-io", flush=True)
        build = ["cargo", "build", "--release", "--locked", "--target-dir", str(wasm_support.BUILD), "-p", "hulse-io"]
        languages.build(build, ROOT / "compute")
    os.environ["HULSE_IO_BIN"] = options.hulse_io or str(wasm_support.BUILD / "release/hulse-io")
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
