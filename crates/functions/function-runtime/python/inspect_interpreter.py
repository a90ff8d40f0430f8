"""Prints where this interpreter's files are, and whether it can run functions.

With a file name as its argument, it also parses the source on its standard input. It runs none of that source.
"""

import sys

# The working directory is the server's, and must not provide modules.
sys.path[:] = [entry for entry in sys.path if entry]

PARSER_MEMORY_BYTES = 1 << 30


def find_problem() -> "str | None":
    import importlib.util
    import resource

    if sys.version_info[:2] < (3, 9):  # noqa: UP036
        return "Python functions need Python 3.9 or newer; name such an interpreter with functionPython"
    if importlib.util.find_spec("pulsar") is None or importlib.util.find_spec("_pulsar") is None:
        return (
            f"Python functions need the package pulsar-client; run `{sys.executable} -m pip install pulsar-client` "
            "on the worker, or name another interpreter with functionPython"
        )
    if len(sys.argv) > 1:
        if resource.getrlimit(resource.RLIMIT_AS)[1] == resource.RLIM_INFINITY:
            resource.setrlimit(resource.RLIMIT_AS, (PARSER_MEMORY_BYTES, PARSER_MEMORY_BYTES))
        try:
            # With a real name, the parser would quote the file of that name in the server's directory.
            compile(sys.stdin.buffer.read(), "<package>", "exec", dont_inherit=True)
        except SyntaxError as error:
            return f"{sys.argv[1]}, line {error.lineno}: SyntaxError: {error.msg}"
        except (ValueError, MemoryError, RecursionError) as error:
            return f"{sys.argv[1]} cannot be parsed as Python: {error!r}"
    return None


def supported_tags() -> "dict[str, list[str]]":
    """The tags of the wheels that pip would install, the most specific first."""
    import os

    minor, machine, flags = sys.version_info[1], os.uname().machine, getattr(sys, "abiflags", "")
    own, older = f"cp3{minor}", range(minor - 1, -1, -1)
    # An interpreter without the global lock has no stable ABI.
    stable = [] if "t" in flags else [f"cp3{number}-abi3" for number in (minor, *older)]
    interpreters = [f"{own}-{own}{flags}", *stable[:1], f"{own}-none", *stable[1:], f"py3{minor}-none", "py3-none"]
    interpreters += [f"py3{number}-none" for number in older]
    try:
        glibc = int((os.confstr("CS_GNU_LIBC_VERSION") or "").split(".")[1])
    except (IndexError, OSError, ValueError):
        systems = ["musllinux_1_2", "musllinux_1_1"]
    else:
        aliases = {17: ["manylinux2014"], 12: ["manylinux2010"], 5: ["manylinux1"]}
        systems = [name for n in range(glibc, 4, -1) for name in (f"manylinux_2_{n}", *aliases.get(n, []))]
    return {"interpreters": interpreters, "platforms": [*(f"{name}_{machine}" for name in (*systems, "linux")), "any"]}


def main() -> None:
    import json
    import os

    installation = os.path.dirname(os.path.realpath(sys.executable))
    prefixes = {sys.prefix, sys.base_prefix, sys.exec_prefix, installation} - {"/"}
    found = {"executable": sys.executable, "prefixes": sorted(prefixes), "module_path": sys.path}
    print(json.dumps({**found, "tags": supported_tags(), "problem": find_problem()}))


if __name__ == "__main__":
    main()
