"""Keep the machines of a fleet as its directory describes them.

`proa deploy` asks each machine for its state, makes a plan, and applies it:

    directory      proa-fleet.json, and each person's private files
    session        the connections of one command, and the machines' states
    desired        what the directory asks for, including each machine's settings
    model          that as records, and the steps of a plan
    plan           compare them with the states; also ``plan_apps``, ``plan_cluster`` and
                   ``plan_network``. All pure
    apply          give the machines the tasks for each step
    network        connect the machines privately, and check that; ``removal`` takes one out
    cluster        let machines join and leave the cluster, with tokens of the update server
    maps           merge the machines' maps, and relay the result
    watchers       the machines that report it if the first one is down
    deployment     the command as a whole

`proa deploy FILE` and `proa apps` work with or without a fleet:

    inventory      which machines a command means, from ``known`` ones or by a ``lookup``
    applications   deploy, remove or restore one, and record that in the directory
    moving         move one to another machine, and let the directory follow
    emptying       take all of them off a machine, as ``plan_emptying`` decides
    packed         its entry in the directory, and its packed files
    copies         the autopilot's copies of applications

`proa install`:

    joining        add a server to the fleet
    candidate      the server, before and after Proa has replaced its system
    generic_kernel ship the kernel that it needs
    setup          the steps of the plan that a new machine needs
    enrolment      let the update server trust a machine
    first_machine  the machine that builds and serves the updates

``access`` logs in to the update server, and ``kubeconfig`` is for kubectl.
"""
