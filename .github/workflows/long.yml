name: Long runs
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  # Each night has new seeds, even without a new commit.
  KVSTORE_CI_SAMPLE: ${{ github.run_id }}
jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "parts=$(.ci/long --all --list | jq -Rnc '[inputs] - ["compose", "kubernetes"]')" >>"$GITHUB_OUTPUT"
  part:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # The tests use Debian's packages, and make network namespaces and loop devices.
    container:
      image: debian:12
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: apt-get update -qq && apt-get install -y -qq ca-certificates git python3
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/long --all ${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.part }}
          path: build/logs
  # This part needs the machine's container engine, so it runs in no container.
  compose:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: .ci/long compose
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-compose
          path: build/logs
  kubernetes:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      DRILL_KUBECONFIG: /tmp/kind.conf
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git archive 717208cf8 | docker build -t kvstore:0.10.0 -
      - run: docker build -t kvstore:drill .
      - run: kind create cluster --kubeconfig "$DRILL_KUBECONFIG" --wait 5m
      - run: kind load docker-image kvstore:0.10.0 kvstore:drill
      - run: .ci/long kubernetes
