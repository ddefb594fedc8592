"""Everything that runs on a machine. The packages here form layers, which ``pyproject.toml`` lists.

The units are in ``os/rootfs/usr/lib/systemd/system``, and those of Kubernetes in ``os/kubernetes``.
Each package's docstring names the units that start its modules. The other units run Debian's
programs, the owner's scripts, or the shell scripts in ``os/rootfs/usr/lib/proa``.

Code for the data and the machines of earlier releases is in the modules ``earlier_releases``, in
``containers/first_release.py`` and in ``system/defaults.py``. The script ``keep-defaults`` lets an
installed machine keep a default that a later release changes.
"""
