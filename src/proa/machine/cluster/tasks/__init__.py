"""The endless tasks of ``proa-cluster.service``. Each module has a coroutine ``run(node)``.

Tasks share no variables. What one of them learns reaches the others through etcd, or through the
files in ``/var/lib/proa/cluster``. So each task can fail and start again alone.
"""
