"""The ``proa`` command. It parses arguments, calls another package, and prints the result.

Each group of ``proa --help`` is a package, and each command is a module in it: ``proa deploy`` is
``start/deploy.py``. ``main`` lists the commands, and says what such a module must define. Commands
never import each other; ``common`` has what they share.

An error's ``ErrorKind`` (``wire/errors.py``) decides its exit status, and the ``EXITS`` of a
command document it.
"""
