# Show in the job summary what a pull request does to the packages and the size of a release.
name: Proa changes

on:
  pull_request:
    paths-ignore: ["**.md"]

permissions:
  contents: read

concurrency:
  group: proa-changes-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  RECIPE: recipe.toml

jobs:
  changes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      # This is the pull request merged into its base, which is the first parent.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 2
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"

      - name: Install Proa
        run: bash .github/proa/install.sh

      # A recipe can hold a package at a version that Debian no longer has.
      - name: Restore the packages that the autopilot has kept
        uses: actions/cache/restore@v5
        with:
          path: ${{ runner.temp }}/proa/packages
          key: proa-packages-
          restore-keys: proa-packages-

      # These keys are thrown away, so no machine of your fleet trusts these builds.
      - name: Create keys
        run: proa keys init

      - name: Build the pull request
        run: proa build --recipe "$RECIPE" --version 0.0.0 --out "$RUNNER_TEMP/new"

      # The first build has cached Debian's package lists, so both use the same packages.
      - name: Build its base
        run: |
          git worktree add --quiet --detach "$RUNNER_TEMP/base" HEAD^1
          build() { proa build --version 0.0.0 --out "$RUNNER_TEMP/old" "$@"; }
          cd "$RUNNER_TEMP/base"
          if [ ! -f "$RECIPE" ]; then
            problem="has no recipe"
          elif build --recipe "$RECIPE"; then
            exit 0
          else
            problem="does not build"
          fi
          echo "The base $problem, so this compares with Proa's own recipe." >> "$GITHUB_STEP_SUMMARY"
          cd "$RUNNER_TEMP"
          build

      - name: Compare them
        run: |
          proa changes "$RUNNER_TEMP/old" "$RUNNER_TEMP/new" | tee "$RUNNER_TEMP/changes"
          {
            printf '### What this pull request changes\n\n'
            sed 's/^/    /' "$RUNNER_TEMP/changes"
          } >> "$GITHUB_STEP_SUMMARY"
