"""What a workstation does to machines over SSH. It needs only Python and OpenSSH."""
