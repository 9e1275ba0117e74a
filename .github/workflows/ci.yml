# Runs the stages of .ci/run in parallel. The other workflows call this one.
name: CI

on:
  workflow_call:
    inputs:
      arguments:
        description: Empty, or --all.
        type: string
        default: ""
      chaos_seed:
        description: Empty for the fixed seed, or random.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        # The two stages of coverage share a job, because the second one reads the data of the first.
        run: |
          jobs='[inputs] | group_by(sub("^coverage-core$"; "coverage")) | map(join(" "))'
          stages=$(bash .ci/run --list ${ARGUMENTS:+"$ARGUMENTS"} | jq -Rcn "$jobs")
          echo "stages=$stages" >>"$GITHUB_OUTPUT"
        env:
          ARGUMENTS: ${{ inputs.arguments }}

  stage:
    needs: list
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 105 # enough for two stages, each of which .ci/run stops after 45 minutes
    # .ci/run installs Debian's packages, which it can only do as root. Some tests need an init process to reap children,
    # and others create namespaces.
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades check out earlier releases
          persist-credentials: false
      # The other versions of Python and PostgreSQL come from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory '*'
      - run: xargs bash .ci/run <<<"$STAGES"
        shell: bash
        env:
          STAGES: ${{ matrix.stage }}
          CHAOS_SEED: ${{ inputs.chaos_seed }}
