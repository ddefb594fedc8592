# Turn Debian's updates into tested releases, and ship them. autopilot.toml has the settings.
#
# Secrets:
#   PROA_SERVER             the URL of your update server
#   PROA_TOKEN              from `proa token create github --scope publish`; with a key, `ship`
#   PROA_BUILDER_KEY        optional: builder.pem. Without it, releases wait for `proa sign`
#   PROA_SECURE_BOOT_KEY    secure-boot.pem, if you use Secure Boot
#   PROA_AUTOPILOT_WEBHOOK  optional: the URL that gets the autopilot's messages
name: Proa autopilot

on:
  schedule:
    - cron: "23 */3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: proa-autopilot
  cancel-in-progress: false

defaults:
  run:
    shell: bash

jobs:
  autopilot:
    # Another branch has neither a reviewed recipe nor the right to save the state.
    if: github.event_name == 'schedule' || github.ref_name == github.event.repository.default_branch
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"

      - name: Install Proa
        run: bash .github/proa/install.sh

      - name: Enable KVM
        run: |
          if [ -e /dev/kvm ]; then
            sudo tee /etc/udev/rules.d/99-kvm.rules <<< 'KERNEL=="kvm", MODE="0666"'
            sudo udevadm control --reload-rules
            sudo udevadm trigger --settle --name-match=kvm
          fi

      - name: Restore the state
        uses: actions/cache/restore@v5
        with:
          path: ${{ runner.temp }}/proa/autopilot
          key: proa-autopilot-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: proa-autopilot-

      - name: Restore the kept packages
        id: restored
        uses: actions/cache/restore@v5
        with:
          path: ${{ runner.temp }}/proa/packages
          key: proa-packages-
          restore-keys: proa-packages-

      - name: Run the autopilot
        id: autopilot
        # Less than the job's six hours, so that the state is still saved.
        timeout-minutes: 300
        env:
          PROA_SERVER: ${{ secrets.PROA_SERVER }}
          PROA_TOKEN: ${{ secrets.PROA_TOKEN }}
          PROA_AUTOPILOT_WEBHOOK: ${{ secrets.PROA_AUTOPILOT_WEBHOOK }}
          BUILDER_KEY: ${{ secrets.PROA_BUILDER_KEY }}
          SECURE_BOOT_KEY: ${{ secrets.PROA_SECURE_BOOT_KEY }}
        run: |
          fail() { echo "::error::$1"; exit 1; }
          public=.github/proa/keys
          if [ -z "$PROA_SERVER" ] || [ -z "$PROA_TOKEN" ]; then
            fail "Set the secrets PROA_SERVER and PROA_TOKEN."
          elif [ ! -f "$public/root.json" ]; then
            fail "Run 'proa keys builder --out $public', and commit that directory."
          elif [ -n "$(find "$public" -name '*.pem')" ]; then
            fail "A private key is committed in $public. Revoke it, and use a secret."
          elif [ -f "$public/secure-boot.crt" ] && [ -z "$SECURE_BOOT_KEY" ]; then
            fail "Set the secret PROA_SECURE_BOOT_KEY."
          fi

          # Private keys stay outside the directories that are saved.
          keys=$(mktemp -d "$RUNNER_TEMP/keys.XXXXXX")
          trap 'rm -rf "$keys"' EXIT
          cp -r "$public"/* "$keys"
          write_key() { [ -z "$2" ] || (umask 077; printf '%s\n' "$2" > "$keys/$1"); }
          write_key builder.pem "$BUILDER_KEY"
          write_key secure-boot.pem "$SECURE_BOOT_KEY"
          unset BUILDER_KEY SECURE_BOOT_KEY

          status=0
          proa autopilot run --keys "$keys" | tee "$RUNNER_TEMP/message" || status=$?
          sed 's/^/    /' "$RUNNER_TEMP/message" >> "$GITHUB_STEP_SUMMARY"
          exit "$status"

      # The cache would fill in their holes. The next run makes them again.
      - name: Remove the disk images
        if: always() && steps.autopilot.outcome != 'skipped'
        run: |
          mkdir -p "$PROA_HOME/autopilot"
          find "$PROA_HOME/autopilot" -name disk.raw -delete

      - name: Save the state
        if: always() && steps.autopilot.outcome != 'skipped'
        uses: actions/cache/save@v5
        with:
          path: ${{ runner.temp }}/proa/autopilot
          key: proa-autopilot-${{ github.run_id }}-${{ github.run_attempt }}

      # Packages are large, so they are saved only if they have changed.
      - name: List the kept packages
        id: kept
        if: always() && steps.autopilot.outcome != 'skipped'
        run: |
          mkdir -p "$PROA_HOME/packages"
          sum=$(find "$PROA_HOME/packages" -type f -printf '%P %s\n' | sort | sha256sum)
          echo "key=proa-packages-${sum:0:32}" >> "$GITHUB_OUTPUT"

      - name: Save the kept packages
        if: >-
          always() && steps.kept.outputs.key
          && !startsWith(steps.restored.outputs.cache-matched-key, steps.kept.outputs.key)
        uses: actions/cache/save@v5
        with:
          path: ${{ runner.temp }}/proa/packages
          key: ${{ steps.kept.outputs.key }}-${{ github.run_id }}-${{ github.run_attempt }}
