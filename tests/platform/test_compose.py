"""`bin/deploy/compose.yaml` under Compose, with Podman as the engine."""

import os
import shutil

import pytest
from containers import VARIABLES, Scenarios, start_store
from helpers import ROOT, WORK, run, start, wait_until

NODES = ["node1", "node2", "node3"]


def compose(*arguments, **options):
    return run("docker-compose", *arguments, **options)


def remove_containers():
    """Kill and remove all containers. After `compose kill`, Podman would restart them."""
    run("podman", "rm", "--all", "--force", "--time=0")


class Compose:
    def execute(self, *command):
        return compose("exec", "-T", "node1", *command, text=False)

    def scale(self, count):
        running = compose("ps", "--services").split()
        wanted = [*NODES, "extra"][:count]
        if surplus := set(running) - set(wanted):
            compose("stop", *surplus)
        if wanted:
            extra = ["--scale", f"extra={count - 3}"] if count > 3 else []
            compose("up", "--detach", "--no-recreate", *extra, *wanted)

    def delete_node(self):
        compose("rm", "--stop", "--force", "node2")

    def restart_in_turn(self):
        for node in NODES:
            compose("stop", node)
            compose("start", node)
            wait_until(f"{node} serves", lambda it=node: compose("exec", "-T", it, "dlc", "models"))

    def crash_and_lose_first_volume(self):
        # Pause the nodes first, so that no node sees another node fail.
        compose("pause", *NODES)
        remove_containers()
        run("podman", "volume", "rm", "dlc_node1")


@pytest.fixture(scope="module")
def labels():
    return start_store()


@pytest.fixture(scope="module")
def cluster(labels):
    os.environ["DOCKER_HOST"] = "unix:///run/podman.sock"
    start("podman", "podman", "system", "service", "--time=0", os.environ["DOCKER_HOST"])
    shutil.copy(ROOT / "bin/deploy/compose.yaml", WORK)
    (WORK / "dlc.env").write_text("".join(f"{name}={value}\n" for name, value in VARIABLES.items()))
    wait_until("Podman serves", lambda: compose("ls"))
    compose("up", "--detach")
    yield Compose()
    print(compose("logs", "--tail=30"))
    remove_containers()


class TestCompose(Scenarios):
    pass
