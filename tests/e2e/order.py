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
    for library in pathlib.Path(binary).parent.glob("build/*/*/out/lib*.rlib"):
        listed = subprocess.run(["objdump", "--syms", library], capture_output=True, text=True).stdout
        for section, symbol in re.findall(r" F \.text\.(?:unlikely\.)?(_R\w+)\s.* (\S+)$", listed, re.MULTILINE):
            found[symbol] = (library.name[3:].rsplit("-", 1)[0], section)
    return found


def calls(binary, folder):
    """How often each function is called while a server starts and passes messages on, by its crate and its section."""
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
    found, crates = collections.Counter(), crates_of_symbols(binary)
    assert crates, f"no library of {binary} has a function"
    for symbol, count in re.findall(r"^cfn=(_R\w+)\S*\ncalls=(\d+)", counts.read_text(), re.MULTILINE):
        # The standard library and the binary's own crate have no library here.
        found[crates.get(symbol, ("", symbol))] += int(count)
    return found


def linker_script(names):
    """Places the functions in the order of `names`, which are pairs of a crate and a symbol."""
    # The linker goes through all sections once for each rule, so the functions of a crate share one.
    rules = [
        f"{f'*.{crate}.*.o' if crate else '*'}({' '.join(f'.text.{symbol} .text.unlikely.{symbol}' for _, symbol in group)})\n"
        for crate, group in itertools.groupby(names, key=lambda pair: pair[0])
    ]
    return f"SECTIONS {{ .text.used : {{\n{''.join(rules)}}} }} INSERT BEFORE .text;\n"


def main():
    if missing := [program for program in ("valgrind", "objdump") if not shutil.which(program)]:
        sys.exit(f"cannot order the functions: install {' and '.join(missing)}")
    with tempfile.TemporaryDirectory() as folder:
        found = calls(BINARY, pathlib.Path(folder))
    names = sorted(found, key=lambda name: (found[name] < MESSAGES // 4, name))
    pathlib.Path(sys.argv[1]).write_text(linker_script(names))
    print(f"{len(found)} functions are ordered")


if __name__ == "__main__":
    main()
