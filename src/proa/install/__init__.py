"""Replace the system of a running server over SSH.

The server's kernel starts Proa in memory (kexec), with the server's own address and host keys.
The installer writes it to the disk only if it answers. Otherwise, the server reboots into its old
system.

    installation  plan and confirm an installation, and choose its release
    preflight     collect facts about the server, and check whether Proa can replace its system
    disks         choose its disks, and find them again
    network       describe its addresses and routes
    recovery      save the key of encrypted disks
    small         start Proa on a server with little memory
    takeover      the steps in order
"""
