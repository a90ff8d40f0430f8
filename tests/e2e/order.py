"""Writes `crates/hulse/order.txt`: the functions that a server runs for each message, then those of its start.

The system maps a program by blocks of pages, so functions that lie together cost less memory and fewer misses of caches. A list that is
out of date loses some of that, and nothing else. Needs `valgrind`, `objdump`, and a binary with its symbols."""

import collections
import pathlib
import re
import subprocess
import tempfile

from hulse import BINARY, HERE, Host, Server

ORDER = pathlib.Path(__file__).parents[2] / "crates/hulse/order.txt"
MESSAGES = 2000


def crates_of_symbols(binary):
    """The crate that each symbol is compiled in. For a generic function, that is one of its users.

    With it comes the symbol that names its section, which is another one if the compiler merged equal functions."""
    found = {}
    for library in (pathlib.Path(binary).parent / "deps").glob("lib*.rlib"):
        listed = subprocess.run(["objdump", "--syms", library], capture_output=True, text=True).stdout
        for section, symbol in re.findall(r" F \.text\.(?:unlikely\.)?(_ZN\S+17h[0-9a-f]{16}E)\s.* (\S+)$", listed, re.MULTILINE):
            found[symbol] = (library.name[3:].rsplit("-", 1)[0], section)
    return found


def calls(binary, folder):
    """How often each function is called while a server starts and passes messages on, and the hashes of its called instances."""
    counts = folder / "counts"
    counting = ("valgrind", "--tool=callgrind", "--demangle=no", "--compress-strings=no", f"--callgrind-out-file={counts}")
    server = Server(folder / "data", binary=binary, host=Host(HERE.address, counting)).start()
    try:
        load = lambda *what: subprocess.Popen([binary, "perf", *what, "t", "-u", server.url, "-m", str(MESSAGES)], stdout=subprocess.DEVNULL)
        both = [load("consume", "-sp", "Earliest"), load("produce", "-r", "200", "--warmup-time", "0")]
        assert [one.wait(120) for one in both] == [0, 0]
    finally:
        server.stop()
    found, hashes = collections.Counter(), collections.defaultdict(set)
    # The crate keeps the other instances of a generic function out.
    # The standard library's names begin with _R and stay the same until the compiler changes.
    pattern = r"^cfn=(?:(_ZN\S+17h[0-9a-f]{16}E)|(_R\w+))\S*\ncalls=(\d+)"
    crates = crates_of_symbols(binary)
    for symbol, of_std, count in re.findall(pattern, counts.read_text(), re.MULTILINE):
        crate, section = crates.get(symbol, ("hulse", symbol))
        name = of_std or f"{crate} {section[3:-20]}"
        found[name] += int(count)
        if symbol:
            hashes[name].add(section[-17:-1])
    return found, hashes


def main():
    with tempfile.TemporaryDirectory() as folder:
        found, hashes = calls(BINARY, pathlib.Path(folder))
    names = sorted(found, key=lambda name: (found[name] < MESSAGES // 4, name))
    ORDER.write_text("".join(" ".join([name, *sorted(hashes[name])]) + "\n" for name in names))
    print(f"{len(found)} functions")


if __name__ == "__main__":
    main()
