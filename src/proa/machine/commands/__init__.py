"""The command-line programs of a machine.

These units run them:

    cloudinit     proa-cloudinit.service, proa-cloudinit-network.service and
                  proa-cloudinit-final.service, which continue in ``cloudconfig/boot.py``
    proactl       proa-update.service, proa-health.service, proa-trial.service and
                  proa-trial-deadline.service, which continue in the package ``update``
    config        proa-config-try.service
    extension     proa-extension-download.service
    identity      proa-identity.service and proa-identity-renew.service
    proa_install  proa-install.service
    proxy         proa-proxy.service
"""
