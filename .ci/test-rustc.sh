#!/bin/bash
# The rustc wrapper of the demo and the tests. Cargo sets one optimization level per package, but only the
# libraries and the tests that compute gain from it: the rest would spend longer in the optimizer
# than running. It needs bash, since dash drops variables such as CARGO_BIN_EXE_csi-driver.
[ -n "${CARGO_PRIMARY_PACKAGE:-}" ] || exec "$@"
case " $* " in
*" --crate-name contention "*) exec "$@" -Copt-level=1 ;;
*" --crate-name store "* | *" --crate-name model_clauses "* | *" --crate-name ashlar_model "*) exec "$@" ;;
*" --crate-name nbd_client "*" --test "*) exec "$@" -Copt-level=1 ;;
*" --test "* | *" --crate-type bin "*) exec "$@" -Copt-level=0 ;;
*) exec "$@" ;;
esac
