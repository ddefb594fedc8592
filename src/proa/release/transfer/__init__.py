"""Change the repository of a server from a workstation that has only the offline keys."""
