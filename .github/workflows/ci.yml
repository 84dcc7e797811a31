name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests use Debian's packages, and make network namespaces and loop devices.
    container:
      image: debian:12
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: apt-get update -qq && apt-get install -y -qq ca-certificates git python3
      # .ci/run takes its Pythons from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/checkout@v5
        with:
          # The tests of upgrades take the previous release from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: build/logs
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: build/site
  first-steps:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install . pytest pytest-asyncio pytest-timeout
      - run: pytest --noconftest tests/unit/cli/test_windows.py
      - if: runner.os == 'macOS'
        run: kvctl demo --exec 'kvctl put motd hello && kvctl lock deploy -- kvctl get motd'
