"""Publish, submit, sign, prune and fetch releases.

Each task is a function in the module of its name. It takes a :class:`.repository.Repository`, which
is a directory or a server, and returns a record. It reports to a ``proa.progress.Progress``.

A publication has four steps:

1. ``publish`` opens a ``workspace``. For a server, that is a copy of its metadata in the cache
   (``transfer/mirror.py``). A directory is its own workspace, and needs no database.
2. ``payloads`` chooses the payloads, and ``factory/publish.py`` makes them.
3. ``factory/signing/repository.py`` signs the next targets metadata. In a directory, it also signs
   the snapshot and the timestamp, which publishes the release.
4. For a server, the mirror uploads the signed draft and the missing files. There,
   ``factory/signing/accept.py`` checks the draft, and signs with the online keys.

A build machine without a key calls ``submit`` instead, which uploads the files unsigned. Later,
``sign`` shows the owner the ``review``, signs the release, starts its rollout, and prunes.

``publish`` and ``submit`` decide why a release is rejected, and ``warnings`` what is only reported.
"""
