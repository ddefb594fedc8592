"""Mirror and encrypt the disks of the system."""
