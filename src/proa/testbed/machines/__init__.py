"""Test machines in QEMU and systemd-nspawn, and their networks."""
