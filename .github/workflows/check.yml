# Runs `.ci/run` or one step of `.ci/long`, in a container that has what each of them needs. The other workflows call it.
name: Check

on:
  workflow_call:
    inputs:
      long-step:
        description: The step of `.ci/long` to run instead of `.ci/run`
        type: string
        default: ""
      seed:
        description: The seed of all random inputs, instead of the one that the commit selects
        type: string
        default: ""

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The oldest supported Rust, on the Debian whose packages the scripts install.
      image: rust:1.100-bookworm
      # Tests mount disks, trace members, and create network namespaces and control groups. Some leave orphans for init to reap.
      options: --privileged --init --cgroupns=host
    defaults:
      run:
        shell: bash
    env:
      QUORATE_CI_CACHE: /var/cache/quorate-ci
      QUORATE_CI_SEED: ${{ inputs.seed }}
      STEP: ${{ inputs.long-step }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The steps `upgrade` and `cloud` take the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      # Debian's Node.js is too old for the client libraries.
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # The scripts install from conda-forge what Debian lacks.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -q
          apt-get install -qy --no-install-recommends iproute2 procps python3-venv
      - uses: actions/cache/restore@v4
        id: cache
        with:
          path: |
            ${{ env.QUORATE_CI_CACHE }}
            /usr/local/cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/check.yml') }}
          restore-keys: ci-

      - if: inputs.long-step == ''
        run: .ci/run
      # A cache for each long step would exceed the repository's quota, so they all start from this one.
      - if: inputs.long-step == '' && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: |
            ${{ env.QUORATE_CI_CACHE }}
            /usr/local/cargo/registry
          key: ${{ steps.cache.outputs.cache-primary-key }}

      - if: inputs.long-step == 'public-files'
        name: Fetch the RDB files of other projects
        run: |
          files=$RUNNER_TEMP/rdb
          # fetch REPOSITORY COMMIT DIRECTORY
          fetch() {
            git init --quiet --bare "$RUNNER_TEMP/$1"
            git -C "$RUNNER_TEMP/$1" fetch --quiet --depth 1 "https://github.com/$1" "$2"
            git -C "$RUNNER_TEMP/$1" archive --prefix "${1#*/}/" "$2:$3" | tar -x -C "$files"
          }

          mkdir "$files"
          fetch redis/librdb 35f0f1a38c4de2e6eb47b388413bed070a0b0ad0 test/dumps
          fetch sripathikrishnan/redis-rdb-tools 548b11ec3c81a603f5b321228d07a61a0b940159 tests/dumps
          # The test expects each file to have a valid checksum.
          rm "$files/librdb/invalid_chksum_v8.rdb"
          echo "QUORATE_RDB_FILES=$files" >> "$GITHUB_ENV"
      - if: inputs.long-step != ''
        name: .ci/long ${{ inputs.long-step }}
        run: |
          if [ "$STEP" = containers ]; then
            # Only the root control group may have both processes and children with limits of memory.
            echo +memory > /sys/fs/cgroup/cgroup.subtree_control
            echo $$ > /sys/fs/cgroup/cgroup.procs
          fi

          status=0
          .ci/long "$STEP" || status=$?
          if [ "$status" -eq 77 ]; then
            echo "::error::The step $STEP could not run. Its output says what check.yml must provide."
          elif [ "$status" -ne 0 ]; then
            echo "::error::The step $STEP failed. To repeat it, run: QUORATE_CI_SEED=$QUORATE_CI_SEED .ci/long $STEP"
          fi
          exit "$status"
