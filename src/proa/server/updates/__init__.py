"""Update checks, enrolment, rollouts and reboots.

Three things change the fleet: ``checks`` answers machines, ``supervisor`` acts as time passes, and
operations such as those in ``rollouts`` do what the owner asks. They leave decisions to pure
functions:

* ``admission``: which machine tries a release next
* ``policy``: what a machine is offered
* ``progress``: how far a machine has got
* ``judging``: whether a rollout advances, pauses or stops
* ``pace``: when a machine checks again

``earlier_releases`` has everything that is needed only for older machines and rollouts.
"""
