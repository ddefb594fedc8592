"""Options and output that commands of several groups share."""
