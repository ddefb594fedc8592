"""Simulate what surrounds a machine: clouds, image servers and clients."""
