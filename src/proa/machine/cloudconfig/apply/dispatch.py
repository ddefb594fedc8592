"""Which function makes which change."""

from __future__ import annotations

from typing import assert_never

from proa.machine.cloudconfig import changes
from proa.machine.cloudconfig.apply import Context, placing
from proa.machine.cloudconfig.machine import Machine, Status


def make(machine: Machine, change: changes.Change, context: Context) -> tuple[Status, str]:
    """Make one change, and return its status and a note.

    Modules are imported in their cases, because most boots need few of them.
    """
    match change:
        case changes.WriteFile() if change.check:
            from proa.machine.cloudconfig.apply import accounts

            return accounts.write_sudo_rules(machine, change, context)
        case changes.WriteFile():
            return placing.write_file(machine, change, context)
        case changes.RemoveFile():
            return placing.remove_file(machine, change, context)
        case changes.SetVariables():
            return placing.set_variables(machine, change, context)
        case changes.Directory():
            return placing.make_directory(machine, change, context)
        case changes.Link():
            return placing.make_link(machine, change, context)
        case changes.SetHostname():
            return placing.set_hostname(machine, change, context)
        case changes.SetHosts():
            return placing.set_hosts(machine, change, context)
        case changes.Trust():
            from proa.machine.cloudconfig.apply import certificates

            return certificates.trust(machine, change, context)
        case changes.EnsureGroup():
            from proa.machine.cloudconfig.apply import accounts

            return accounts.ensure_group(machine, change, context)
        case changes.EnsureUser():
            from proa.machine.cloudconfig.apply import accounts

            return accounts.ensure_user(machine, change, context)
        case changes.Password():
            from proa.machine.cloudconfig.apply import accounts

            return accounts.set_password(machine, change, context)
        case changes.RevokePassword():
            from proa.machine.cloudconfig.apply import accounts

            return accounts.revoke_password(machine, change.password, context)
        case changes.AuthorizeKeys():
            from proa.machine.cloudconfig.apply import authorized

            return authorized.authorize(machine, change, context)
        case changes.ImportKeys():
            from proa.machine.cloudconfig.apply import authorized

            return authorized.import_keys(machine, change, context)
        case changes.DeleteHostKeys():
            from proa.machine.cloudconfig.apply import hostkeys

            return hostkeys.delete(machine, change, context)
        case changes.MakeHostKey():
            from proa.machine.cloudconfig.apply import hostkeys

            return hostkeys.make(machine, change, context)
        case changes.PrintHostKeys():
            from proa.machine.cloudconfig.apply import hostkeys

            return hostkeys.print_all(machine, change, context)
        case changes.MaskUnit():
            from proa.machine.cloudconfig.apply import units

            return units.mask(machine, change, context)
        case changes.EnableUnit():
            from proa.machine.cloudconfig.apply import units

            return units.enable(machine, change, context)
        case changes.CommandUnit():
            from proa.machine.cloudconfig.apply import units

            return units.command(machine, change, context)
        case changes.CommandUnits():
            from proa.machine.cloudconfig.apply import units

            return units.command_all(machine, change, context)
        case changes.RunScript():
            from proa.machine.cloudconfig.apply import scripts

            return scripts.run(machine, change, context)
        case changes.StartScript():
            from proa.machine.cloudconfig.apply import scripts

            return scripts.start(machine, change, context)
        case changes.SeedRandom():
            from proa.machine.cloudconfig.apply import ending

            return ending.seed_random(machine, change, context)
        case changes.PhoneHome():
            from proa.machine.cloudconfig.apply import ending

            return ending.phone_home(machine, change, context)
        case changes.PrintMessage():
            from proa.machine.cloudconfig.apply import ending

            return ending.print_message(machine, change, context)
        case changes.ChangePower():
            from proa.machine.cloudconfig.apply import ending

            return ending.change_power(machine, change, context)
        case changes.Disk():
            from proa.machine.cloudconfig.apply import disks

            return disks.partition(machine, change, context)
        case changes.FileSystem():
            from proa.machine.cloudconfig.apply import disks

            return disks.make_file_system(machine, change, context)
        case changes.Storage():
            from proa.machine.cloudconfig.apply import storage

            return storage.set_up(machine, change, context)
        case changes.MountLine():
            from proa.machine.cloudconfig.apply import mounting

            return mounting.mount(machine, change, context)
        case changes.BindDirectory():
            from proa.machine.cloudconfig.apply import binding

            return binding.bind(machine, change)
        case changes.SetMounts():
            from proa.machine.cloudconfig.apply import mounting

            return mounting.set_mounts(machine, change, context)
        case changes.SwapFile():
            from proa.machine.cloudconfig.apply import mounting

            return mounting.make_swap_file(machine, change, context)
        case _:
            assert_never(change)
