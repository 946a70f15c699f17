#!/bin/sh
# Stands in for rustdoc in `make check-api`. The JSON output is unstable, and setting RUSTC_BOOTSTRAP for Cargo itself
# would rebuild the dependencies that `make check` has just checked.
RUSTC_BOOTSTRAP=larder exec rustdoc "$@"
