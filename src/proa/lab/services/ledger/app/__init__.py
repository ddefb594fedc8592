"""The program in the ledger's image. It imports nothing else of Proa.

``__main__`` reads the variables and starts it, ``web`` answers requests, and ``store`` has the
rules that all stores follow. ``sql``, ``files``, ``redis`` and ``mongodb`` implement them. Each
loads its driver by name, because only the image has the drivers.
"""
