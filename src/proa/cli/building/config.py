"""Check a cloud-config, or print its JSON Schema."""

from __future__ import annotations

import argparse

from proa.cli.common import options
from proa.machine.cloudconfig import schema, validation
from proa.wire.errors import ErrorKind

EPILOG = """\
This runs the same checks as a machine. Only a machine can check whether users and groups exist.

examples:
  proa config validate web.yaml
  proa config validate --json *.yaml
  generate | proa config validate -
  proa config schema > cloud-config.schema.json    let an editor complete and check keys
"""

EXITS = {
    0: "valid",
    ErrorKind.FAILED: "cannot read a file",
    3: "a machine would reject the document (with --strict: or there are warnings)",
}

REJECTED = 3


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    validate = actions.add_parser(
        "validate", help="report errors and warnings with line and column"
    )
    validate.add_argument("files", nargs="+", metavar="FILE", help='a cloud-config; "-" is stdin')
    validate.add_argument("--strict", action="store_true", help="fail on warnings too")
    options.add(validate, "--json")
    actions.add_parser("schema", help="print the JSON Schema of all keys")


def run(args: argparse.Namespace) -> int:
    if args.action == "schema":
        print(schema.text(), end="")
        return 0
    valid = validation.validate(args.files, as_json=args.json, strict=args.strict)
    return 0 if valid else REJECTED
