#!/bin/sh
# Runs the compiler ($1) with the coverage instrumentation that libFuzzer needs. Cargo uses this
# wrapper only for workspace crates, so compiled dependencies are shared with other builds. Build
# scripts are separate executables that do not link libFuzzer, so they are not instrumented.
case " $* " in
*" --crate-name build_script_"*) exec "$@" ;;
esac
exec "$@" -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
