#!/bin/bash
# Install Proa on a runner with Ubuntu 24.04. Both workflows run this.
set -euo pipefail

requirements=.github/proa/requirements.txt
if ! grep -q '^ *[^# ]' "$requirements"; then
  echo "::error file=$requirements::Write into $requirements where to install Proa from."
  exit 1
fi

sudo apt-get update -qq
sudo apt-get install -qq --no-install-recommends debian-archive-keyring openssh-client uidmap
# Builds run without root, in a user namespace.
sudo sysctl -q kernel.apparmor_restrict_unprivileged_userns=0

python3 -m venv "$RUNNER_TEMP/venv"
"$RUNNER_TEMP/venv/bin/pip" install --quiet --requirement "$requirements"

echo "$RUNNER_TEMP/venv/bin" >> "$GITHUB_PATH"
echo "PROA_HOME=$RUNNER_TEMP/proa" >> "$GITHUB_ENV"
