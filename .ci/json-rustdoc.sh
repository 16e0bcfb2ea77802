#!/bin/sh
# rustdoc with the JSON output that the API check reads. Only rustdoc sees RUSTC_BOOTSTRAP, which
# would otherwise rebuild the dependencies.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow
