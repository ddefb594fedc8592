"""An NFS 4 server with the share /share in memory: apt install nfs-ganesha nfs-ganesha-mem."""

import contextlib
import socketserver
import subprocess
import threading

PROGRAM = "ganesha.nfsd"
_CONFIG = """\
NFS_CORE_PARAM {{ Protocols = 4; Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; }}
NFSV4 {{ Graceless = true; RecoveryRoot = {home}; }}
NFS_KRB5 {{ Active_krb5 = false; KeytabPath = {home}/none; }}
EXPORT {{ Export_Id = 1; Path = /share; Pseudo = /share; Access_Type = RW; Squash = None;
    SecType = sys; FSAL {{ Name = MEM; }} }}
"""
# It has its own network and /run, or it would register with the host's D-Bus and rpcbind.
_START = f"mount -t tmpfs none /run; ip link set lo up; exec {PROGRAM} -F -f $0 -L $0.log -p $0.pid"
_RELAY = "exec 3<>/dev/tcp/127.0.0.1/2049; cat <&3 & cat >&3; kill $!"


@contextlib.contextmanager
def serving(home):
    """Run the server, and yield its port on the loopback interface."""
    config = home / "nfs.conf"
    config.write_text(_CONFIG.format(home=home))

    def relay(connection, *_):
        command = ["nsenter", f"--target={server.pid}", "--net", "bash", "-ec", _RELAY]
        subprocess.run(command, stdin=connection, stdout=connection, check=False)

    with (
        subprocess.Popen(["unshare", "--net", "--mount", "sh", "-ec", _START, config]) as server,
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), relay) as listener,
    ):
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield listener.server_address[1]
        finally:
            listener.shutdown()
            server.kill()
