"""Three nodes of dlc or of Ray, behind one interface.

Each node computes on one thread, and reads the images from a shared directory. A job is submitted
on the head. Of the other two nodes, `worker` may be killed, and `survivor` never is.
"""

import json
import secrets
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import tables
from hosts import executable, python, wait_until

# Small tasks, so that a failure loses little work.
RAY_TASKS_PER_CPU = 10
VOTERS = ["coordinator", "standby", "standby"]


@dataclass
class Job:
    # Ends when the table is complete, or the job has failed.
    process: subprocess.Popen
    output: Path
    # Only dlc has one.
    id: int = None


class DlcCluster:
    """The head is the coordinator."""

    def __init__(self, hosts, workload):
        self.workload = workload
        self.key = hosts[0].home / "cluster.key"
        introducer = f"{hosts[0].address}:6000"
        key_option = ["--cluster-key", self.key]
        hosts[0].start([executable("introducer"), "--listen", introducer, *key_option])
        wait_until("the introducer has created the key", self.key.exists)
        for host in hosts:
            addresses = ["--listen", f"{host.address}:7000", "--introducer", introducer]
            options = ["--join", "--threads", 1, "--share", workload.images]
            host.start([executable("node"), *addresses, *options, *key_option])
        wait_until("all nodes vote", lambda: sorted(self.roles(hosts[0]).values()) == VOTERS)
        roles = self.roles(hosts[0])
        (self.head,) = [host for host in hosts if roles[host.name] == "coordinator"]
        self.worker, self.survivor = [host for host in hosts if host is not self.head]

    def command(self, host, *arguments):
        options = ["--node", f"{host.address}:7000", "--cluster-key", self.key, "--json"]
        return [str(it) for it in [executable("dlc"), *options, *arguments]]

    def query(self, host, *arguments):
        return json.loads(host.run(self.command(host, *arguments)))

    def roles(self, host):
        try:
            return {it["name"]: it["role"] for it in self.query(host, "list_mem")["members"]}
        except subprocess.CalledProcessError:
            return {}

    def submit(self, output):
        job = self.query(self.head, "infer", self.workload.model, self.workload.images)["job"]
        steps = [["wait", job], ["results", job, output / "rows.parquet"]]
        script = " && ".join(shlex.join(self.command(self.survivor, *step)) for step in steps)
        return Job(self.survivor.start(["sh", "-c", script]), output, job)

    def count_rows(self, jobs):
        counts = {it["job"]: it["count"] for it in self.query(self.survivor, "job_stats")["jobs"]}
        return [counts[job.id] for job in jobs]


class RayCluster:
    """The head runs the control store and the drivers, as with `ray job submit`."""

    def __init__(self, hosts, workload):
        self.workload = workload
        self.head, self.worker, self.survivor = hosts
        self.address = f"{self.head.address}:6379"
        token = secrets.token_hex()
        for host in hosts:
            (host.home / ".ray").mkdir(0o700)
            (host.home / ".ray" / "auth_token").write_text(token)
        self.start_node(self.head, "--head", "--include-dashboard=false")
        for host in [self.worker, self.survivor]:
            self.start_node(host, f"--address={self.address}")

    def start_node(self, host, *options):
        ray = Path(sys.executable).with_name("ray")
        host.run([ray, "start", "--num-cpus=1", f"--node-ip-address={host.address}", *options])

    def submit(self, output):
        arguments = [self.workload.model, self.workload.images, output, 1, RAY_TASKS_PER_CPU]
        command = ["env", f"RAY_ADDRESS={self.address}", *python("with_ray.py"), *arguments]
        return Job(self.head.start(command), output)

    def count_rows(self, jobs):
        return [len(list(tables.read_rows(job.output))) for job in jobs]


CLUSTERS = {"dlc": DlcCluster, "ray": RayCluster}
