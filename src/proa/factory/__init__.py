"""Build a signed release from Debian packages.

    recipe     what a release contains; ``needs`` lists what a recipe must not leave out
    debian     choose (``resolve``), download and keep (``store``) the packages of a lock
    build      the steps of a build; ``worker`` runs them as root in a child process
    code       which modules of Proa a release contains, found by their imports
    image      make /usr, the kernel, the initrd and the disk images
    payload    make the full payload and the deltas
    signing    the keys and the TUF repository; ``retention`` decides which releases stay
    platforms  images for clouds, hypervisors and network boot

``system`` finds the directory ``os``, and decides which changes of Proa start a new release. Wheels
cannot contain symbolic links, so ``hatch_build.py`` packs that directory as a tar archive.

What differs on arm64 is in ``wire/architecture.py``, ``Recipe.translated`` and
``debian/transplant.py``.
"""
