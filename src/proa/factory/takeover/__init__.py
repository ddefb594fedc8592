"""Replace the system of a running server over SSH.

The server's kernel starts Proa in memory (kexec), with the server's own address and host keys.
The installer writes it to the disk only if it answers. Otherwise, the server reboots into its old
system.

    look     collect facts about the server, and check whether Proa can replace its system
    disks    choose its disks, and find them again
    recovery save the key of encrypted disks
    network  describe its addresses and routes
    remote   run commands on it
    run      the steps in order
"""
