"""The data of an application: where it is, who owns it, and how it is rolled back.

Every database survives a power cut. So a copy of all data from one instant is a good one, whatever
has written it. That copy is a *snapshot*.

* ``data_paths`` finds the directories and files with data. ``volumes`` and ``mounts`` record which
  of them a revision needs, and ``boot`` keeps an application stopped while one is missing.
* ``capture`` takes a snapshot: ``mirror`` copies while the application runs, and copies the last
  changes while ``freezer`` freezes it. ``snapshots`` keeps, restores and expires the copies,
  and ``unshare`` keeps them from slowing down a database.
* ``protection`` follows a trial. After a failure, the data is rolled back only if ``gate`` has let
  nothing in or out since the snapshot, and if no service of ``workers`` has run.
* ``risks`` finds the changes that could lose data, before a deployment begins, and ``risk_check``
  gathers its input. ``upgrade`` converts the data for a new major version of PostgreSQL.

``main`` is the program of proa-apps-hold.service, which runs ``boot`` before Docker starts, of
proa-apps-start.service, of proa-apps-web.service, and of proa-apps-data.service, which deletes
old snapshots.
"""
