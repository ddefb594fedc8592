"""Choose and run the tests of a checkout, for ``proa test``.

catalog   the parts in tests/parts.toml, and the paths that each exercises
imports   the files that a part's tests import, found without running them
loading   those that a run has really imported
changes   the parts that a change touches
results   what a run of a part has shown, and the last result of each in the cache
run       run pytest: once, or for each part
"""
