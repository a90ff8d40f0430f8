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


def main() -> None:
    import json
    import os

    installation = os.path.dirname(os.path.realpath(sys.executable))
    prefixes = {sys.prefix, sys.base_prefix, sys.exec_prefix, installation} - {"/"}
    found = {"executable": sys.executable, "prefixes": sorted(prefixes), "module_path": sys.path}
    print(json.dumps({**found, "problem": find_problem()}))


if __name__ == "__main__":
    main()
