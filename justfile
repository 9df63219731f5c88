# Development tasks. `just` lists them; `just verify` runs the static checks.

_default:
    @just --list --unsorted

# Read-only checks: format, lints, documentation, and the architecture test
verify:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --locked -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
    cargo test --test architecture

# Formats the code and applies automatic lint fixes
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Generates crates/proto/src/generated from the files in proto/
proto:
    cargo run -p quorate-proto-generate

# Generates the tables of docs/settings.md from `quorate serve --help`
settings:
    cargo build
    python3 .ci/docs/settings.py "${CARGO_TARGET_DIR:-target}/debug/quorate"

# Builds the manual as a searchable book in target/book, and checks its links (needs micromamba)
book:
    .ci/docs/book

# Three nodes on this machine until Ctrl-C
dev *ARGS:
    cargo run --release -- dev {{ARGS}}

# Three nodes, 20,000 messages, the leader is killed half-way: nothing may be lost
demo *ARGS:
    cargo run --release -- demo {{ARGS}}

# The README's tests: the model, power loss, the client and whole clusters
test *ARGS:
    cargo test {{ARGS}}

# The tests of all packages: also those of the node, the simulator and jepsen-lite
test-all *ARGS:
    cargo test --workspace {{ARGS}}

# The long tier, or some of its PARTS: tests, simulation, processes, clients, package, containers, cost (needs root)
test-long *PARTS:
    .ci/long {{PARTS}}

# The CPU time of the slowest tests; ARGS go to `cargo test`
test-times *ARGS:
    .ci/test_times.py {{ARGS}}

# The state machine's property tests with CASES random logs, in release mode
layer-0 CASES="20000":
    PROPTEST_CASES={{CASES}} cargo test --release -p quorate-core --test it properties::

# Mutation tests: each planted bug must be detected by an invariant that it violates
mutants *ARGS:
    cargo run --release -p jepsen-lite -- mutants {{ARGS}}

# Generated fault schedules in the simulator; CI and the long tier run the first few
simulate SEEDS="0..200":
    cargo run --release -p jepsen-lite -- sim --seeds {{SEEDS}} --load 8s

# Generated fault schedules for placed queues in the simulator; CI runs one
simulate-placements SEEDS="0..200":
    cargo run --release -p jepsen-lite -- sim --placements --seeds {{SEEDS}}

# Generated fault schedules for moves of queues in the simulator; the tests run one
simulate-moves SEEDS="0..200":
    cargo run --release -p jepsen-lite -- sim --moves --seeds {{SEEDS}}

# A random subset of all features for each seed, in the simulator; CI and the long tier run the first few
simulate-mixed SEEDS="0..2000":
    cargo run --release -p jepsen-lite -- sim --mixed --seeds {{SEEDS}}

# The runbooks of the operator's manual under load, and slow disks, corrected clocks and swapped addresses
runbooks *ARGS:
    .ci/runbooks {{ARGS}}

# Slow and stuck links, disks, CPUs, name servers and log readers; prints the longest pauses. ARGS go to the simulator
degraded *ARGS:
    #!/usr/bin/env bash
    cargo build --release -p jepsen-lite -p quorate-server || exit
    jepsen=${CARGO_TARGET_DIR:-target}/release/jepsen-lite status=0
    for file in $(grep -l gateway_percent jepsen-lite/scenarios/degraded-*.json); do
        "$jepsen" sim --scenario "$file" {{ARGS}} || status=1
        "$jepsen" sim --scenario "$file" --placements {{ARGS}} || status=1
    done
    "$jepsen" run --scenario degraded-reads,degraded-log-reader || status=1
    jepsen-lite/processes/in-namespaces "$jepsen" run --scenario degraded-names || status=1
    exit $status

# Fault tests in the simulator and on real processes, until a violation or for TIME
soak TIME="20m":
    cargo run --release -p jepsen-lite -- soak --for {{TIME}}

# Runs one cluster with TLS, churn and faults, and checks that memory, descriptors and disk level off (needs root)
soak-resources MINUTES="120" *SEED:
    cargo build --release
    bash -c '. tests/interop/venv.sh && python -u -m harness.soak {{MINUTES}} {{SEED}}'

# Measures a standby: its lag, its effect on confirms, an outage and its promotion
bench-standby:
    cargo build --release
    bash -c '. tests/interop/venv.sh && python -u -m harness.standby'

# Measures three nodes of Quorate and of RabbitMQ for docs/performance.md (needs root and micromamba); see `--help`
compare *ARGS:
    #!/usr/bin/env bash
    set -euo pipefail
    [ "${QUORATE_BIN:-}" ] || cargo build --release
    export QUORATE_BIN=${QUORATE_BIN:-${CARGO_TARGET_DIR:-target}/release/quorate}
    . tests/interop/venv.sh >&2
    exec python -u -m harness.compare {{ARGS}}

# Compares `quorate migrate` with RabbitMQ's shovel
bench-migrate:
    cargo build --release
    bash -c '. tests/interop/venv.sh && python -u -m harness.migration_rate'

# Compares the rates of a stream over AMQP with RabbitMQ's; ARGS are the messages and the runs
bench-streams *ARGS:
    cargo build --release
    bash -c '. tests/interop/venv.sh && python -u -m harness.stream_rate {{ARGS}}'

# Benchmarks three temporary nodes, or a running cluster (`--endpoint`)
bench *ARGS:
    cargo run --release -- bench {{ARGS}}

# Takes one of the measurements of docs/performance.md; `--help` lists them
measure *ARGS:
    cargo run --release -p quorate-measurements -- {{ARGS}}

# Measures placements: `rate` (needs root), `space`, `purge`, `move` or `idle`
scaling *ARGS: (measure "scaling" ARGS)

# Times the core's hot paths, per message; `--save-baseline NAME`, then `--baseline NAME`
bench-core *ARGS:
    cargo bench -p quorate-benches --bench hot_paths -- {{ARGS}}

# Times the log's group commits on this disk
bench-storage *ARGS:
    cargo bench -p quorate-benches --bench append -- {{ARGS}}

# Compares instruction counts of the core's hot paths with the baseline (needs valgrind)
instructions *ARGS:
    .ci/instructions {{ARGS}}

# Saves the current counts as the baseline; WHY is noted on each path that grew by more than 10 %
accept-instructions WHY:
    .ci/instructions --accept {{quote(WHY)}}

# Compares the allocations and copied bytes of one message with the baseline (needs valgrind); see `--help`
message-cost *ARGS:
    #!/usr/bin/env bash
    set -euo pipefail
    [ "${QUORATE_BIN:-}" ] || cargo build --release
    export QUORATE_BIN=${QUORATE_BIN:-${CARGO_TARGET_DIR:-target}/release/quorate}
    . tests/interop/venv.sh >&2
    exec python -u -m harness.message_cost {{ARGS}}

# Compares the CPU time of a message through each interface and feature with the plain path; see `--help`
path-cost *ARGS:
    #!/usr/bin/env bash
    set -euo pipefail
    [ "${QUORATE_BIN:-}" ] || cargo build --release
    export QUORATE_BIN=${QUORATE_BIN:-${CARGO_TARGET_DIR:-target}/release/quorate}
    . tests/interop/venv.sh >&2
    exec python -u -m harness.path_cost {{ARGS}}

# Simulates CUTS power losses on each log engine, discarding unsynced writes, in release mode
power-loss CUTS="5000" *ARGS:
    QUORATE_POWER_LOSS_CUTS={{CUTS}} cargo test --release -p quorate-storage --test power_loss {{ARGS}}

# Flipped bits and steady load on both log engines, many more rounds than in `just test`
storage-long:
    QUORATE_DAMAGE_TRIES=400 QUORATE_STEADY_ROUNDS=2000 cargo test --release -p quorate-storage --test it -- refusals:: compaction::

# The end-to-end tests with ROUNDS rounds of each fault
faults ROUNDS="20":
    QUORATE_ROUNDS={{ROUNDS}} cargo test faults:: -- --include-ignored

# Runs generated AMQP programs on RabbitMQ and on three nodes, and compares the results
differential SEEDS="0..2000":
    cargo build --release
    tests/interop/run --suite differential --seeds {{SEEDS}}

# The tests of AMQP and the rules of all protocols, with every queue in a placement
placed:
    cargo test same_behaviour:: -- --include-ignored

# The suites of amqpstorm, rabbitmq_http_client and rabbitmqadmin, then Ansible and policies, through a follower
management:
    cargo build --release
    tests/interop/run --suite amqpstorm,rabbitmq-http-client,rabbitmqadmin,tools,policies --node follower

# Compares the times of COUNT generated cron expressions, in twelve zones, with those of cronsim
cron-oracle SEED="1" COUNT="20000":
    tests/interop/cron-oracle {{SEED}} {{COUNT}}

# Fuzzes each parser for SECONDS, or those named: amqp-tables, amqp1-frames, amqp1-messages, definitions, patterns, globs, resp, zmtp, line
fuzz SECONDS="600" *TARGETS:
    cargo test --workspace --test fuzz -- {{SECONDS}} {{TARGETS}}

# A rolling upgrade from the last release, and its commands against this build
upgrade:
    cargo test --workspace --no-run
    .ci/upgrade

# Builds an archive, a Debian package, the Helm chart and their checksums, in target/packages or DIR
dist *DIR:
    deploy/dist.sh {{DIR}}

# Times the README's two commands in a clean clone
first-run:
    .ci/first-run

# Installs and packages the last commit as a user would, and runs the result
install-test:
    cargo build --release
    .ci/install

# Packages the client, the server and the crates that they need
package:
    cargo package --workspace --exclude 'jepsen-lite*' --exclude quorate-tests --exclude quorate-fuzz --exclude quorate-disk-shim

# openraft's own suite for logs and state machines, in release mode
storage-suite *ARGS:
    cargo test --release -p quorate-raft --test it suite {{ARGS}}

# Starts three containers, kills the leader and checks that no message is lost
compose:
    docker compose up --build -d
    deploy/smoke.sh

# Upgrades, rollbacks and restarts of the chart and kubernetes.yaml under Kubernetes' own controllers (needs root and micromamba)
kubernetes *ARGS:
    #!/usr/bin/env bash
    set -euo pipefail
    [ "${QUORATE_BIN:-}" ] || cargo build --release
    tools=$PWD/target/kubernetes-1.34.3
    [ -x "$tools/bin/helm" ] || micromamba create --yes --quiet --prefix "$tools" --channel conda-forge \
        kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 etcd
    # The last release without a cluster secret.
    QUORATE_BIN_OLD=${QUORATE_BIN_OLD:-$(.ci/released 53acf877)}
    export QUORATE_BIN_OLD
    . tests/interop/venv.sh
    PATH=$tools/bin:$PATH unshare --net --mount pytest -v -p no:cacheprovider tests/interop/project/test_rollouts.py {{ARGS}}

# Licences, advisories, sources (needs `cargo install --locked cargo-deny`)
deny:
    cargo deny --locked check

# Everything that must hold before a change lands (needs root)
ci:
    bash .ci/run

# The long tier on the release build, further suites, upgrades, rustdoc, instruction counts, Helm (needs root)
release-check:
    .ci/release-check
