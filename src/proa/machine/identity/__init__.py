"""Turn a copied disk into a separate machine.

A copy and a disk that has moved have the same content, so each boot compares the surroundings of
the disk with a record (``evidence``). ``decide`` says what a difference means:

* The same machine: the record is updated.
* A copy: ``change`` sets the identity aside (``identity_files``), and reboots with a new
  machine ID.
* Unclear: ``suspected_copy`` holds back the services that could disturb an original, and looks for
  that original on the network (``neighbours``). The record stays as it is, so every boot repeats
  this until the original is found or the owner decides with ``proactl identity``.
"""

SEEN = "/run/proa-identity/seen.json"
"""The evidence of this boot, if it does not match the record."""
