"""Move an application to another machine of its fleet, so that exactly one copy accepts writes.

`proa apps move` gives each of the two machines a task. They then talk over the private network,
and finish or undo the move without the workstation.

    protocol     the steps of both machines, and the entries in the map that decide. Pure
    tasks        run those steps
    record       what a machine remembers about a move across a power cut
    offer        what moves, and why a machine rejects it
    leaving      the steps of the source; ``arriving`` has those of the destination
    channel      their connection
    sender       copy a directory again and again; ``receiver`` writes it
    blocks       find the changed parts of a file; ``extents`` does that without reading it

proa-apps-move.service ends a move whose task has ended early.
"""
