"""The requests of the original's administration client: `cargo xtask differential admin-requests`, after a change of the table or of its version."""

import os
import pathlib
import subprocess

import languages

REQUESTS = pathlib.Path(__file__).parents[2] / "crates/tools/admin-cli/tests/requests.tsv"


def main():
    """Records them anew, and compares with the table that `hulse admin` is tested with."""
    command = languages.jvm("admin", "hulse.requests.Main")
    lines = REQUESTS.read_text().splitlines()
    cases = [line.split("\t") for line in lines if not line.startswith("#")]
    done = subprocess.run(command, input="".join(f"{case[1]}\n" for case in cases), capture_output=True, text=True, timeout=1800)
    recorded = done.stdout.splitlines()
    assert len(recorded) == len(cases), done.stderr[-4000:]
    if os.environ.get("HULSE_WRITE_REQUESTS"):
        head = [line for line in lines if line.startswith("#")]
        rows = ["\t".join([*case[:2], requests]) for case, requests in zip(cases, recorded)]
        REQUESTS.write_text("\n".join([*head, *rows]) + "\n")
    # What is asked at once comes in any order.
    differ = [(case, now) for case, now in zip(cases, recorded) if sorted(case[2].split(" ; ")) != sorted(now.split(" ; "))]
    assert not differ, differ[:10]


if __name__ == "__main__":
    main()
