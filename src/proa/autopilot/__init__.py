"""Turn Debian's updates into tested releases and rollouts. Each step has its own module."""
