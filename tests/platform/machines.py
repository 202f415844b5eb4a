"""Four Debian machines with their own kernels, which QEMU emulates in software.

`server` exports /export/nfs and /export/home with `root_squash`. The others mount them as /nfs and
/home. `machine_image.sh` sets up their disks.
"""

import shlex
import socket
from concurrent.futures import ThreadPoolExecutor

from helpers import TIMEOUT, run, start, wait_until

SHELL_PORT = 2000


class Machine:
    def __init__(self, name, number):
        self.name = name
        self.number = number
        self.address = f"10.8.0.{number}"
        self.process = None

    def plug_in(self):
        """Gives the machine a disk of its own, and a port of the bridge."""
        run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", "disk", f"{self.name}.disk")
        run("ip", "tuntap", "add", f"tap-{self.name}", "mode", "tap")
        run("ip", "link", "set", f"tap-{self.name}", "master", "bridge0", "up")

    def boot(self):
        line = f"root=/dev/vda rw console=ttyS0 net.ifnames=0 systemd.hostname={self.name}"
        # With `event_idx`, the card of a busy machine was seen to stop sending for good.
        card = "virtio-net-pci,netdev=lan,romfile=,event_idx=off"
        self.process = start(
            self.name,
            *["qemu-system-x86_64", "-nodefaults", "-display", "none", "-serial", "stdio"],
            *["-accel", "tcg", "-cpu", "max", "-m", "1536"],
            *["-kernel", "kernel", "-initrd", "initrd", "-append", f"{line} mitigations=off"],
            # The host keeps its cache when the machine loses power.
            *["-drive", f"file={self.name}.disk,if=virtio,cache=unsafe"],
            *["-netdev", f"tap,id=lan,ifname=tap-{self.name},script=no,downscript=no"],
            *["-device", f"{card},mac=52:54:00:08:00:0{self.number}"],
        )
        wait_until(f"{self.name} has booted", lambda: self.run("echo yes"))

    def cut_power(self):
        self.process.kill()
        self.process.wait()

    def try_run(self, script, user="root"):
        """Runs a shell script, and returns its status and all its output."""
        become = f"setpriv --reuid {user} --regid {user} --init-groups --reset-env"
        # The status is the last line.
        request = (
            f"{become} bash -c {shlex.quote(script)} </dev/null 2>&1; printf '\\n%d' $?; exit\n"
        )
        with socket.create_connection((self.address, SHELL_PORT), timeout=5) as connection:
            connection.settimeout(2 * TIMEOUT)
            connection.sendall(request.encode())
            response = connection.makefile(errors="replace").read()
        output, _, status = response.rpartition("\n")
        assert status.isdigit(), f"{self.name} has not finished: {script}"
        return int(status), output

    def run(self, script, user="root"):
        """Runs a shell script that must succeed, and returns its output."""
        status, output = self.try_run(script, user)
        assert status == 0, f"{self.name}: {script[:200]}: status {status}\n{output}"
        return output


server = Machine("server", 1)
NODES = a, b, c = [Machine("a", 2), Machine("b", 3), Machine("c", 4)]


def on_each(machines, action):
    with ThreadPoolExecutor(len(machines)) as threads:
        return list(threads.map(action, machines))


def boot_all():
    run("ip", "link", "add", "bridge0", "type", "bridge")
    run("ip", "address", "add", "10.8.0.254/24", "dev", "bridge0")
    run("ip", "link", "set", "bridge0", "up")
    for machine in [server, *NODES]:
        machine.plug_in()
    on_each([server, *NODES], Machine.boot)
    # A client may have given up before the server was ready.
    mount = "systemctl start nfs.mount home.mount && echo mounted"
    on_each(NODES, lambda node: wait_until(f"{node.name} has its mounts", lambda: node.run(mount)))
