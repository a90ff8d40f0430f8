"""Finds `hulse-io` and the example modules, which `cargo xtask end-to-end` builds from the second workspace."""

import os
from pathlib import Path

import languages
from harness import ROOT

BUILD = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve() / "compute"


def _section(number: int, *items: bytes) -> bytes:
    content = bytes([len(items)]) + b"".join(items)
    return bytes([number, len(content)]) + content


def _sized(content: bytes) -> bytes:
    return bytes([len(content)]) + content


# The smallest module that publishes each message unchanged, for payloads of up to 1 MiB. It needs no compiler.
PASS_THROUGH = b"".join(
    [
        b"\0asm\1\0\0\0",
        # The types of emit, hulse_abi, alloc and process.
        _section(1, b"\x60\4\x7f\x7f\x7f\x7f\0", b"\x60\0\1\x7f", b"\x60\1\x7f\1\x7f", b"\x60\2\x7f\x7f\1\x7f"),
        _section(2, _sized(b"hulse") + _sized(b"emit") + b"\0\0"),
        _section(3, b"\1", b"\2", b"\3"),
        _section(5, b"\0\x10"),
        _section(
            7,
            _sized(b"memory") + b"\2\0",
            _sized(b"hulse_abi") + b"\0\1",
            _sized(b"alloc") + b"\0\2",
            _sized(b"process") + b"\0\3",
        ),
        # Return 1; return 0; emit(0, 0, address, length) and return 0.
        _section(
            10, _sized(b"\0\x41\1\x0b"), _sized(b"\0\x41\0\x0b"), _sized(b"\0\x41\0\x41\0\x20\0\x20\1\x10\0\x41\0\x0b")
        ),
    ]
)


def module(name: str) -> Path:
    """Returns one of the examples in `compute/guest/examples`."""
    if not (BUILD / "wasm32-unknown-unknown").is_dir():
        languages.missing("Rust's target wasm32-unknown-unknown")
    path = BUILD / f"wasm32-unknown-unknown/module/examples/{name}.wasm"
    assert path.is_file(), f"{path} is missing: run the tests with `cargo xtask end-to-end`"
    return path


def path_with_hulse_io(profile: str = "debug") -> str:
    """Returns a PATH on which a worker finds `hulse-io`. The profile is `debug` or `release`."""
    folder = BUILD / profile
    assert (folder / "hulse-io").is_file(), f"{folder}/hulse-io is missing: run the tests with `cargo xtask`"
    return f"{folder}{os.pathsep}{os.environ['PATH']}"


def build_hulse_io() -> Path:
    """Makes the release build that the long runs measure, and returns the program."""
    print("building hulse-io", flush=True)
    command = ["cargo", "build", "--release", "--locked", "--target-dir", str(BUILD), "-p", "hulse-io"]
    languages.build(command, ROOT / "compute")
    return BUILD / "release/hulse-io"
