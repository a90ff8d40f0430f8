#!/bin/sh
# `cargo xtask fuzz` makes cargo call this in place of rustc, for the crates of this workspace only. So the libraries
# are those of the dev build, and DataFusion is not compiled a second time.
exec "$@" -Copt-level=1 $FUZZ_RUSTFLAGS
