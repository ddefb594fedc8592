"""The files of a release: /usr, kernel, initrd and disk images.

``rootfs`` also writes a launcher for each Python program of the machine. ``binaries`` adds Caddy
without installing its package.
"""
