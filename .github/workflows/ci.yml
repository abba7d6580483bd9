name: CI

on:
  push:
    branches: [main, master]
  pull_request:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

# The nightly run has the same ref as a push to the main branch, and neither may cancel the other.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TERM_COLOR: always
  CARGO_INCREMENTAL: 0

jobs:
  plan:
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "names=$(.ci/run --list | cut -d ' ' -f 1 | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  # Everything that `just ci --all` runs on a developer's machine, with one job for each step.
  check:
    needs: plan
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.plan.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: rustfmt, clippy
          targets: wasm32-unknown-unknown
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.step }}
      # The newest version, which reads the rustdoc output of the newest Rust.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks,cargo-deny,mdbook
      - run: .ci/run ${{ matrix.step }}

  # The version promised in the README and in Cargo.toml.
  msrv:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@1.88
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --locked --workspace --all-targets

  # Each feature builds without the others.
  features:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-hack
      - run: cargo hack check --workspace --feature-powerset --no-dev-deps

  # Lines of the client that no test runs. What prost generates is not counted.
  coverage:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: llvm-tools
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-llvm-cov
      - run: cargo llvm-cov --locked --workspace --no-report
      - run: cargo llvm-cov report -p tikv-core --fail-under-lines 80
      - run: cargo llvm-cov report -p tikv --fail-under-lines 80

  # The packages can be published, and their API does not break: every state of main counts as released.
  release:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks
      # .ci/install takes promtool from these lists.
      - run: sudo apt-get update
      - run: .ci/release-check
      - run: .ci/semver ${{ github.event.pull_request.base.sha }}

  other-systems:
    runs-on: ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --workspace

  # What takes long runs at night: more seeds, tests in real time, and fuzzing that explores.
  night:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --locked --release -p tikv-tests --bin sim -- --workload all --seeds ${{ github.run_number }}0000..${{ github.run_number }}2000
      - run: cargo test --locked -p tikv-cli --test commands -- --ignored
      - run: .ci/fuzz all 1200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failing-inputs
          path: fuzz/artifacts

  # A real cluster, at night.
  cluster:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # The oldest supported release, the newest of its line, and master.
        version: [v8.5.0, v8.5.x, nightly]
        api: [v1, v1ttl, v2]
        include:
          - { api: v1, disposable: 1 }
          # With TTL in API v1, TiKV serves raw data only.
          - { api: v1ttl, tests: "raw::" }
          - { api: v2, keyspace: DEFAULT }
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: curl --proto '=https' --tlsv1.2 -sSf https://tiup-mirrors.pingcap.com/install.sh | sh
      - run: |
          export PATH="$HOME/.tiup/bin:$PATH"
          .ci/playground ${{ matrix.version }} ${{ matrix.api }} > playground.log 2>&1 &
          # Only the job has a time limit, since TiUP first downloads the servers.
          while kill -0 $! 2>/dev/null && ! grep -qs 'stores are up' playground.log; do sleep 1; done
          # It names the version that TiUP has chosen, or the reason why no cluster has started.
          cat playground.log
          grep -q 'stores are up' playground.log
          cargo test --locked -p tikv-tests --test real_cluster -- --test-threads=1 --nocapture ${{ matrix.disposable && '--include-ignored' || '' }} ${{ matrix.tests }}
        env:
          TEST_PD_ADDRS: 127.0.0.1:2379
          KEYSPACE: ${{ matrix.keyspace }}
          DISPOSABLE_CLUSTER: ${{ matrix.disposable }}
