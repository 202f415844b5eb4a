"""The scenarios that Compose and Kubernetes must both pass, in this order, on one cluster."""

import io
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
import pyarrow.parquet
from helpers import run, sample_digits, start, wait_until

OBJECTS = 1500
STORE = "10.23.0.2:9000"
VARIABLES = {
    "DLC_SHARE": "s3://images",
    "AWS_ENDPOINT_URL": f"http://{STORE}",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ACCESS_KEY_ID": "tests",
    "AWS_SECRET_ACCESS_KEY": "only-for-tests",
}


def start_store():
    """Start MinIO behind a link that takes 30 s to transfer its digits. Return their labels."""
    for command in [
        "ip netns add store",
        "ip link add to-store type veth peer name eth0 netns store",
        "ip address add 10.23.0.1/24 dev to-store",
        "ip link set to-store up",
        "ip -n store address add 10.23.0.2/24 dev eth0",
        "ip -n store link set eth0 up",
        "ip -n store link set lo up",
        "ip -n store route add default via 10.23.0.1",
        "sysctl net.ipv4.ip_forward=1",
    ]:
        run(*command.split())
    key, secret = VARIABLES["AWS_ACCESS_KEY_ID"], VARIABLES["AWS_SECRET_ACCESS_KEY"]
    settings = {"MINIO_ROOT_USER": key, "MINIO_ROOT_PASSWORD": secret, "MINIO_BROWSER": "off"}
    server = "ip netns exec store minio server /run/minio"
    start("minio", *server.split(), env={**os.environ, **settings, "HOME": "/run"})
    wait_until("MinIO serves", lambda: run("curl", "-fi", f"{STORE}/minio/health/cluster"))
    s3 = boto3.client(
        "s3", endpoint_url=f"http://{STORE}", aws_access_key_id=key, aws_secret_access_key=secret
    )
    s3.create_bucket(Bucket="images")
    samples = list(sample_digits().items())
    objects = {f"{index}.png": samples[index % len(samples)] for index in range(OBJECTS)}

    def upload(name):
        s3.put_object(Bucket="images", Key=f"digits/{name}", Body=objects[name][0].read_bytes())

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(upload, objects))
    limit = "tc -n store qdisc add dev eth0 root tbf rate 600kbit burst 16kb latency 2s"
    run(*limit.split())
    return {name: label for name, (_, label) in objects.items()}


def is_store_idle():
    """Return whether MinIO sends nothing for longer than its link can delay a packet."""

    def count_sent():
        link = json.loads(run(*"ip -n store -json -statistics link show eth0".split()))[0]
        return link["stats64"]["tx"]["bytes"]

    before = count_sent()
    time.sleep(3)
    # Idle connections still exchange a few bytes, but an image takes more.
    return count_sent() - before < 500


class Scenarios:
    """The tests that Compose and Kubernetes share.

    A subclass supplies the fixture `cluster`, with `execute`, `scale`, `delete_node` and
    `restart_in_turn`, and the fixture `labels` from `start_store`."""

    files = 0

    @staticmethod
    def ask(cluster, *command):
        return json.loads(cluster.execute("dlc", "--json", *command))

    def wait_for(self, cluster, count):
        """Wait until there are `count` members, all their voters, and all replicas."""

        def is_settled():
            status = self.ask(cluster, "status")
            voters = sum(member["role"] != "member" for member in status["members"])
            has_replicas = status["files"] and status["files"]["under"] == 0
            return len(status["members"]) == voters == count and has_replicas

        wait_until(f"there are {count} nodes", is_settled)

    def scale(self, cluster, count):
        """Scale to `count` nodes. Then check that no file is lost, and add more files."""
        cluster.scale(count)
        if count > 0:
            self.wait_for(cluster, count)
            self.check_files(cluster)

    def check_files(self, cluster):
        old = Scenarios.files
        script = f"""set -e
            for n in $(seq {old}); do dlc get file$n copy; seq $n 20000 | cmp - copy; done
            for n in $(seq {old + 1} {old + 6}); do seq $n 20000 >new; dlc put new file$n; done"""
        cluster.execute("sh", "-c", script)
        Scenarios.files += 6

    def test_three_nodes_run_without_root_on_a_read_only_file_system(self, cluster):
        self.wait_for(cluster, 3)
        self.check_files(cluster)
        assert cluster.execute("id", "-u") == b"999\n"
        assert b" / overlay ro," in cluster.execute("cat", "/proc/mounts")

    def test_a_job_over_a_bucket_survives_a_deleted_node_and_gains_new_ones(self, cluster, labels):
        job = str(self.ask(cluster, "infer", "lenet", "s3://images/digits")["job"])

        def stats():
            return self.ask(cluster, "job_stats")["jobs"][-1]

        # Once some nodes fill the slow link with downloads, the listing would take minutes.
        self.ask(cluster, "pause", job)
        wait_until("the bucket is listed", lambda: stats()["total"] == OBJECTS)
        # Each node now compares some objects with the listing. Behind the downloads of a faster
        # node, that can take as long as the whole job.
        wait_until("the nodes have checked the bucket", is_store_idle)
        self.ask(cluster, "resume", job)
        workers = set()

        def have_worked(count):
            job = stats()
            workers.update(job["assigned_nodes"])
            assert len(workers) >= count, (workers, job)
            return True

        wait_until("all nodes work", lambda: have_worked(3))
        cluster.delete_node()
        # Containers may start more slowly than the job runs.
        self.ask(cluster, "pause", job)
        assert stats()["count"] < OBJECTS
        self.scale(cluster, 5)
        workers.clear()
        self.ask(cluster, "resume", job)
        wait_until("the new nodes work", lambda: have_worked(5))
        self.ask(cluster, "wait", job)
        self.ask(cluster, "results", job, "rows.parquet")
        content = io.BytesIO(cluster.execute("cat", "rows.parquet"))
        rows = pyarrow.parquet.read_table(content).to_pylist()
        assert sorted(row["file"] for row in rows) == sorted(labels)
        assert sum(row["label"] == labels[row["file"]] for row in rows) > 0.95 * OBJECTS

    def test_from_five_to_one(self, cluster):
        for count in 5, 1, 3:
            self.scale(cluster, count)

    def test_from_three_to_one_and_back(self, cluster):
        for count in 1, 3:
            self.scale(cluster, count)

    def test_from_three_to_none_and_back(self, cluster):
        for count in 0, 3:
            self.scale(cluster, count)

    def test_a_rolling_restart(self, cluster):
        before = {member["id"] for member in self.ask(cluster, "list_mem")["members"]}
        cluster.restart_in_turn()
        self.wait_for(cluster, 3)
        self.check_files(cluster)
        assert before.isdisjoint(it["id"] for it in self.ask(cluster, "list_mem")["members"])

    def test_a_node_that_has_lost_its_volume_founds_no_second_cluster(self, cluster):
        cluster.crash_and_lose_first_volume()
        cluster.scale(1)
        script = "dlc join 2>&1 || true"
        wait_until(
            "the node explains", lambda: b"all 3 intro" in cluster.execute("sh", "-c", script)
        )
        self.scale(cluster, 3)
