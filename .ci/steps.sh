# shellcheck shell=bash
# Sourced by the other scripts here: steps, background jobs, and the summary of their times.

export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 DEBIAN_FRONTEND=noninteractive
# Property tests draw the same cases in every run. Without it they draw new ones, and print the seed of a failure.
export PROPTEST_RNG_SEED=1
# Most end-to-end tests mainly wait, so one for each core leaves the CPU idle.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}

target=${CARGO_TARGET_DIR:-$PWD/target}
jepsen_lite=$target/debug/jepsen-lite
scratch=$(mktemp -d)
declare -A running=()
job_status=0
# One line for each call of jepsen-lite: its runs, and how many of them ended unknown. A script that another one calls adds to
# the caller's file.
export FAULT_RUNS=${FAULT_RUNS:-$scratch/fault-runs}

# Prints the commits of the releases, the latest first.
releases() {
    sed -n 's/^## .*(commit \([0-9a-f]*\))$/\1/p' CHANGELOG.md
}

# Runs a command in a subshell, and records its time and its CPU time. A failure ends the script, or the job that the step
# is part of.
step() { # title, command
    local title=$1 began=$SECONDS
    shift
    printf '\n=== %s\n' "$title"
    echo "$title" >"$scratch/$BASHPID.step"
    (
        "$@"
        summarise "$began" "$BASHPID" "$title"
    )
    rm "$scratch/$BASHPID.step"
}

# Adds a line to the summary, with the CPU time of the children that a shell has waited for.
summarise() { # second of the start, process id of the shell, title
    local fields
    read -r -a fields <"/proc/$2/stat"
    printf '%5d s to %5d s  %5d CPU-s  %s\n' "$1" "$SECONDS" $(((fields[15] + fields[16]) / $(getconf CLK_TCK))) "$3" \
        >>"$scratch/summary"
}

warn() { # text, which the summary repeats
    printf '!!! %s\n' "$1" | tee -a "$scratch/summary"
}

# Starts a function as a background job. With a niceness of 19 it gets only the CPU time that the others leave.
start() { # function, niceness
    set -m # gives it a process group of its own
    (
        renice -n "${2:-0}" "$BASHPID" >/dev/null
        "$1"
    ) </dev/null >"$scratch/$1.log" 2>&1 &
    running[$1]=$!
    set +m
}

# Waits for jobs and prints their output. A failed job fails the script at its end, so that one run shows every failure.
join() { # functions
    local name
    for name in "$@"; do
        wait "${running[$name]}" || job_status=$?
        unset "running[$name]"
        cat "$scratch/$name.log"
    done
}

finish() {
    local status=$? steps
    trap - EXIT
    [ "$status" -ne 0 ] || status=$job_status
    steps=$(cat "$scratch"/*.step 2>/dev/null || true)
    for group in "${running[@]}"; do
        kill -- "-$group" 2>/dev/null || true
    done
    wait
    check_unknown_runs || [ "$status" -ne 0 ] || status=1
    summarise 0 $$ "in all"
    printf '\n=== summary\n'
    cat "$scratch/summary"
    [ "$status" -eq 0 ] || printf '\n*** FAILED.%s\n' "${steps:+ These steps did not end:$'\n'$steps}"
    rm -rf "$scratch"
    exit "$status"
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# Installs the Debian packages of the programs that are missing.
want() { # program:package ...
    local pair missing=()
    for pair in "$@"; do
        command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# From here on, cargo compiles each library once for the tests of all packages, and optimises the busiest.
build_for_all_tests() {
    export RUSTFLAGS=--cfg=all_tests RUSTC_WRAPPER=$PWD/.ci/rustc
}

# Runs `cargo test` for the packages that the plain command leaves out. That also builds jepsen-lite.
test_other_packages() { # arguments for cargo
    local name excluded=()
    # These have no tests, and their dependencies would change the features of libraries that are already compiled.
    for name in benches fuzz measurements proto-generate; do
        excluded+=(--exclude "quorate-$name")
    done
    for name in $(cargo tree --locked --depth 0 --prefix none | cut -d ' ' -f 1); do
        [ "$name" = quorate-features ] || excluded+=(--exclude "$name")
    done
    cargo test --workspace "${excluded[@]}" "$@"
}

# Runs $jepsen_lite, by default as the tests built it, and counts its runs. An unknown verdict (2) does not fail the step: on a
# busy machine a fault may have no visible effect. `check_unknown_runs` limits their share.
jepsen() {
    local status=0 output=$scratch/$BASHPID.jepsen valid unknown
    "$jepsen_lite" "$@" | tee "$output" || status=$?
    [ "$status" -eq 0 ] || [ "$status" -eq 2 ] || return "$status"
    valid=$(runs_with_verdict valid "$output") unknown=$(runs_with_verdict unknown "$output")
    if [ $((valid + unknown)) -eq 0 ]; then # a single run has no totals
        unknown=$((status == 2)) valid=$((status == 0))
    fi
    echo "$((valid + unknown)) $unknown" >>"$FAULT_RUNS"
    [ "$unknown" -eq 0 ] || warn "UNKNOWN: $unknown of $((valid + unknown)) runs of jepsen-lite $*"
}

# Reads a count from jepsen-lite's totals, such as "12 runs in 80.1 s, ...: 11 valid, 1 unknown".
runs_with_verdict() { # verdict, file
    sed -nE "s/^[0-9]+ (of [0-9]+ )?runs.*[:,] ([0-9]+) $1(,.*)?$/\2/p" "$2" | tail -n 1 | grep . || echo 0
}

# Fails if more than a fifth of the fault runs ended unknown: the passed steps would then show too little.
check_unknown_runs() {
    local runs unknown
    [ -f "$scratch/fault-runs" ] || return 0
    read -r runs unknown < <(awk '{ runs += $1; unknown += $2 } END { print runs, unknown }' "$scratch/fault-runs")
    echo "$unknown of $runs fault runs ended unknown; at most a fifth may" >>"$scratch/summary"
    [ $((unknown * 5)) -le "$runs" ]
}

# Builds jepsen-lite with full optimisation, for series of seeds.
use_optimised_jepsen() {
    step "build the optimised jepsen-lite" \
        env -u RUSTFLAGS -u RUSTC_WRAPPER cargo build --profile simulation --locked --quiet --package jepsen-lite
    jepsen_lite=$target/simulation/jepsen-lite
}

# Runs a command that needs a container engine, or reports that there is none.
with_containers() {
    if docker info >/dev/null 2>&1 && { docker compose version || command -v docker-compose; } >/dev/null 2>&1; then
        "$@"
    else
        warn "SKIPPED: $*: there is no container engine with compose"
    fi
}
