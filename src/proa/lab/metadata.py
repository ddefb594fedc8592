"""The command ``python -m proa.lab.metadata``: imitate the metadata service of a cloud."""

from proa.lab.services.metadata import main

if __name__ == "__main__":
    raise SystemExit(main())
