"""Observe the condition of this machine. ``wire.health`` compares two conditions.

``units``, ``containers`` and ``ports`` each record one part of the workload. ``observe`` waits
until the machine has settled after a change.
"""
