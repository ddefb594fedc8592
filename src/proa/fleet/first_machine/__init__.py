"""Set up the machine that builds and serves a fleet's updates, replace it, or rescue it."""
