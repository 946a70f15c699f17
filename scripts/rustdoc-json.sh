#!/bin/sh
# Stands in for rustdoc in describe-api.sh. The JSON output is unstable, and setting RUSTC_BOOTSTRAP for Cargo itself
# would rebuild the dependencies that `make check` has just checked.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json --document-hidden-items --cap-lints allow
