"""Cloud-config: configure a machine from one file.

Each step uses only the result of the one before it:

    sources   find the document on a disk, in a file or in a metadata service → bytes
    document  split, merge and parse it; every value has its line             → nodes
    keys      read and check the keys (``ignition``: for Ignition and Butane) → Config, problems
    plan      decide what to change on this machine                           → ``changes``
    apply     make the changes. Only this package changes the machine.

``boot`` runs these steps in each stage of a boot. If the inputs have not changed, it applies the
plan of the last boot again. ``later`` saves the changes of later stages, whose units start only if
they have work. ``proa config validate`` runs only the three steps in the middle (``validation``).

``absent`` warns about what Proa lacks, and ``plan/ostree.py`` maps the paths of Fedora CoreOS. To
add a key or a cloud, see docs/contributing/adding-a-key.md and docs/contributing/clouds.md.
"""
