"""`order.py FILE` writes a linker script with the functions that a server runs for each message, then those of its start.

`xtask/src/order.rs` calls it for each release build. Needs `valgrind`, `objdump`, and a binary with its symbols."""

import collections
import itertools
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

from hulse import BINARY, HERE, Host, Server, until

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
    server = Server(folder / "data", binary=binary, host=Host(HERE.address, counting)).start(wait=False)
    try:
        until(server.healthy, 300, "the server under valgrind")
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


def linker_script(names, hashes):
    """Places the functions in the order of `names`. Each is `CRATE NAME`, or a whole symbol of the standard library."""
    exact, by_name = [], []
    for name in names:
        crate, _, symbol = name.rpartition(" ")
        files, prefix = (f"*.{crate}.*.o", f"_ZN{symbol}17h") if crate else ("*", symbol)
        exact += [(files, f"{prefix}{one}E") for one in sorted(hashes[name])]
        by_name.append((files, f"{prefix}*"))
    # A name matches all instances of a generic function, and most of those never run. So the instances that have run come first.
    # The linker goes through all sections once for each rule, so the functions of a crate share one.
    rules = [
        f"{files}({' '.join(f'.text.{symbol} .text.unlikely.{symbol}' for _, symbol in group)})\n"
        for symbols in (exact, by_name)
        for files, group in itertools.groupby(symbols, key=lambda pair: pair[0])
    ]
    return f"SECTIONS {{ .text.used : {{\n{''.join(rules)}}} }} INSERT BEFORE .text;\n"


def main():
    if missing := [program for program in ("valgrind", "objdump") if not shutil.which(program)]:
        sys.exit(f"cannot order the functions: install {' and '.join(missing)}")
    with tempfile.TemporaryDirectory() as folder:
        found, hashes = calls(BINARY, pathlib.Path(folder))
    names = sorted(found, key=lambda name: (found[name] < MESSAGES // 4, name))
    pathlib.Path(sys.argv[1]).write_text(linker_script(names, hashes))
    print(f"{len(found)} functions are ordered")


if __name__ == "__main__":
    main()
