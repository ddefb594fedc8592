"""Print the script with which a shell completes commands, options and files."""

from __future__ import annotations

import argparse

from argcomplete.shell_integration import shellcode

EPILOG = """\
examples:
  eval "$(proa completion bash)"    in ~/.bashrc
  eval "$(proa completion zsh)"     in ~/.zshrc, after compinit
  proa completion fish | source     in ~/.config/fish/config.fish
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="your shell")


def run(args: argparse.Namespace) -> int:
    print(shellcode(["proa"], shell=args.shell))
    return 0
