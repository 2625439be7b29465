# Runs every step of `.ci/long` in a job of its own, with a fresh seed. A step that could not run fails.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed of an earlier run, instead of a fresh one
        type: string
  workflow_call:

permissions:
  contents: read

jobs:
  # Running a failed job again does not repeat this one, so the step gets the same seed.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    defaults:
      run:
        shell: bash
    outputs:
      steps: ${{ steps.list.outputs.steps }}
      seed: ${{ steps.seed.outputs.seed }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: List the steps
        id: list
        run: |
          steps=$(.ci/long --list | jq --raw-input . | jq --slurp --compact-output .)
          echo "steps=$steps" | tee -a "$GITHUB_OUTPUT"
      - name: Choose the seed
        id: seed
        env:
          SEED: ${{ inputs.seed }}
        run: |
          seed=${SEED:-$SRANDOM}
          if [[ ! $seed =~ ^(0|[1-9][0-9]*)$ ]]; then
            echo "::error::The seed must be a decimal number without leading zeros."
            exit 1
          fi
          echo "seed=$seed" | tee -a "$GITHUB_OUTPUT"

  long:
    name: ${{ matrix.step }}
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.plan.outputs.steps) }}
    uses: ./.github/workflows/check.yml
    with:
      long-step: ${{ matrix.step }}
      seed: ${{ needs.plan.outputs.seed }}
