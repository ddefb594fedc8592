"""What the server does with machines.

``checks`` answers their requests, and ``supervisor`` acts as time passes. Both leave decisions to
pure functions: ``policy`` (what a machine is offered), ``progress`` (how far it is), ``waves``
(what a rollout does next) and ``pace`` (when a machine checks again). The functions that take a
``context.Fleet`` are the operations of commands and the API.
"""
