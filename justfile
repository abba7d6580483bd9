# `just` lists the recipes. CONTRIBUTING.md says which of them a change needs.

set shell := ["bash", "-euo", "pipefail", "-c"]

[private]
default:
    @just --list --unsorted

# The loop while you work: formats, then runs the libraries' unit tests, the house rules and the checks of the book
[group('each change')]
quick *args:
    cargo fmt --all
    CARGO_PROFILE_DEV_INCREMENTAL=true cargo test --workspace --no-fail-fast --lib --test house_rules --test book {{ args }}

# The tests that need no cluster, with short samples of the long ones
[group('each change')]
test *args:
    CARGO_PROFILE_DEV_INCREMENTAL=true cargo test --workspace {{ args }}

# The checks that each change must pass, or some by name, or `--all`; `--list` names them, and `--plan` shows which would run
[group('each change')]
ci *steps:
    .ci/run {{ steps }}

# The book, rendered into docs/book
[group('documents and generated code')]
book:
    mdbook build docs --open

# Draws the book's charts again from docs/src/*.tsv; needs Python 3.11
[group('documents and generated code')]
charts:
    .ci/install charts
    "${CARGO_TARGET_DIR:-target}/tools/charts/bin/python" docs/charts/draw.py

# API documentation; warnings are errors
[group('documents and generated code')]
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# Writes proto/generated again, after a change of a .proto file
[group('documents and generated code')]
proto:
    TIKV_UPDATE_GENERATED=1 cargo test -p tikv-proto --features grpc --test generated

# The bank in the simulator, one run per seed
[group('simulator and fuzzer')]
sim seeds="0..200" *args:
    cargo run --release -p tikv-tests --features mutations --bin sim -- --seeds {{ seeds }} {{ args }}

# Runs one seed again, and writes its event log and its timeline to target/sim
[group('simulator and fuzzer')]
replay seed *args:
    mkdir -p target/sim
    cargo run --release -p tikv-tests --features mutations --bin sim -- --seed {{ seed }} --event-log target/sim/{{ seed }}.txt --html target/sim/{{ seed }}.html {{ args }}

# The same for an input of the fuzz target `simulation`
[group('simulator and fuzzer')]
replay-input file *args:
    mkdir -p target/sim
    cargo run --release -p tikv-tests --features mutations --bin sim -- --input {{ quote(file) }} --event-log target/sim/input.txt --html target/sim/input.html {{ args }}

# The checks that need many simulated runs, optimized: all, or one by name
[group('simulator and fuzzer')]
search name="all":
    cargo run --release -p tikv-tests --features mutations --bin sim -- --search {{ name }}

# Random calls on the client and on the model of its API, optimized; one case for each seed
[group('simulator and fuzzer')]
model cases="10000" first_seed="0" search="the_client_agrees_with_the_reference":
    TIKV_MODEL_CASES={{ cases }} TIKV_MODEL_SEED={{ first_seed }} cargo run --release -p tikv-tests --features mutations --bin sim -- --search {{ search }}

# Workloads through the tokio driver on a simulated network; one seed prints its events
[group('simulator and fuzzer')]
sim-driver seeds="0..1000" workloads="bank,raw-register":
    TIKV_DRIVER_SEEDS={{ seeds }} TIKV_DRIVER_WORKLOADS={{ workloads }} cargo test --release -p tikv-tests --test simulation tokio_driver::workloads

# A fuzz target (codec, frame, operation, parser, simulation) for some seconds, on stable Rust; or `keep TARGET`
[group('simulator and fuzzer')]
fuzz target seconds="60":
    .ci/fuzz {{ target }} {{ seconds }}

# The slow tests, which `just test` ignores
[group('further checks')]
slow:
    .ci/slow

# Line coverage of `cargo test --workspace`, as HTML; needs cargo-llvm-cov
[group('further checks')]
cover:
    cargo llvm-cov --workspace --html --open

# Changes the decision modules in every small way, and runs the tests; needs cargo-mutants and many hours
[group('further checks')]
mutants *args:
    cargo mutants -p tikv-core {{ args }}

# Runs another client against the simulated cluster
[group('other clients and projects')]
peers *args:
    cargo test --locked --manifest-path tests/peers/Cargo.toml {{ args }}

# Runs the official Go client against tikv-mock; needs a Go toolchain
[group('other clients and projects')]
peers-go *args:
    cargo build --locked -p tikv-mock --features serve --bin tikv-mock
    TIKV_MOCK="$(realpath "${CARGO_TARGET_DIR:-target}/debug/tikv-mock")" go -C tests/peers/go test -count=1 ./... {{ args }}

# Prints client-go's columns of the table in docs/src/zones.md; needs a Go toolchain
[group('other clients and projects')]
zones-go:
    cargo build --locked -p tikv-mock --features serve --bin tikv-mock
    go -C tests/peers/go run ./zones "$(realpath "${CARGO_TARGET_DIR:-target}/debug/tikv-mock")"

# tikv-client 0.4 and the compatibility layer on the same calls and faults; one seed prints its steps
[group('other clients and projects')]
differential seeds="0..48":
    TIKV_PEERS_SEEDS={{ seeds }} .ci/peers --nocapture

# Small concurrent programs in every interleaving, on tikv-client 0.4 and the compatibility layer: all, or the sample of a seed
[group('other clients and projects')]
programs cases="all":
    TIKV_PROGRAMS={{ cases }} cargo test --locked --profile search --manifest-path tests/peers/Cargo.toml --test programs -- --nocapture

# The packages as others depend on them: quick, application (rustls and SurrealDB) or opendal
[group('other clients and projects')]
dependents check="quick":
    .ci/dependents {{ check }}

# Lists the names and tests of a checkout of client-go that the tables lack; -write adds them
[group('other clients and projects')]
parity checkout *args:
    go -C tests/peers/go run ./inventory {{ args }} "$(realpath {{ quote(checkout) }})"

# All benchmarks
[group('benchmarks')]
bench *args:
    cargo bench --workspace {{ args }}

# This client, client-go, tikv-client and the compatibility layer against the same server, or `recovery FOLDER` under faults; needs a Go toolchain
[group('benchmarks')]
compare *args:
    go -C tests/peers/go build -o ../target/go-load ./load
    cargo bench --locked --profile "${COMPARE_PROFILE:-bench}" --manifest-path tests/peers/Cargo.toml --bench compare -- --go target/go-load {{ args }}

# The CPU time of clean builds: first and tests, or debug and release against tikv-client
[group('benchmarks')]
build-times *names:
    .ci/build-times {{ names }}

# A TiUP cluster on this machine until Ctrl-C: the newest release, a version such as v8.5.0, or nightly
[group('real cluster')]
playground version="latest" api="v1":
    .ci/playground {{ version }} {{ api }}

# The same in the background; it returns when the stores are up
[group('real cluster')]
playground-start version="latest" api="v1":
    .ci/playground-control start {{ version }} {{ api }}

# Checks the stores of that playground, and writes, reads and deletes a key
[group('real cluster')]
playground-smoke:
    .ci/playground-control smoke

# Stops that playground, and keeps its data
[group('real cluster')]
playground-stop:
    .ci/playground-control stop

# Stops that playground, and removes its data
[group('real cluster')]
playground-clean:
    .ci/playground-control clean

# The suite for a real cluster; PD_ADDRS says where, as host:port separated by commas
[group('real cluster')]
integration $PD_ADDRS=env("PD_ADDRS", "127.0.0.1:2379") *args:
    TEST_PD_ADDRS="${PD_ADDRS:?}" cargo test -p tikv-tests --test real_cluster -- --test-threads=1 --nocapture {{ args }}

# The workloads on three real stores under faults; the folder has pd-server and tikv-server; needs a Go toolchain
[group('real cluster')]
chaos folder *args:
    go -C tests/peers/go build -o ../target/ ./linearizable ./failing
    cargo build --locked --workspace --example chaos
    "${CARGO_TARGET_DIR:-target}/debug/examples/chaos" --porcupine tests/peers/target/linearizable {{ quote(folder) }} {{ args }}

# Compares behaviour and speed with a commit, by default the latest release; needs valgrind
[group('release')]
regress *args:
    .ci/regress {{ args }}

# Checks that the API does not break against a commit, by default the latest release
[group('release')]
semver *commit:
    .ci/semver {{ commit }}

# Checks other systems: all, or some of windows, arm64, macos, musl and clone
[group('release')]
platforms *parts:
    .ci/platforms {{ parts }}

# Checks that the crates are ready to be published, and publishes nothing: all checks, or some by name
[group('release')]
release-check *checks:
    .ci/release-check {{ checks }}
