"""The HTTP API against schemathesis, and the metrics against Prometheus."""

import json
import ssl
import urllib.request

import pytest
from helpers import ARCHIVE, ROOT, WORK, run, sample_digits, start, wait_until

ALERTS = ROOT / "bin/deploy/alerts.yaml"
DLC = [ARCHIVE / "bin/dlc", "--node", "127.0.0.1:7000", "--cluster-key", "cluster.key"]


@pytest.fixture(scope="module")
def token():
    """Start a node that has finished job 0, and return its API token."""
    options = {
        "--host-introducer": "127.0.0.1:6000",
        "--listen": "127.0.0.1:7000",
        "--http": "0.0.0.0:6080",
        "--data-dir": "node",
        "--models": ARCHIVE / "models",
        "--cluster-key": "cluster.key",
    }
    words = [word for option in options.items() for word in option]
    start("node", ARCHIVE / "bin/node", "--join", *words, env={"HOME": WORK})
    wait_until("the node is ready", lambda: urllib.request.urlopen("http://127.0.0.1:6080/healthz"))
    run(*DLC, "upload_data", ROOT / "data/samples/lenet.png", str(len(sample_digits())))
    run(*DLC, "infer", "lenet", "lenet.png")
    run(*DLC, "wait", "0")
    return (WORK / "node/token").read_text().strip()


def test_the_alert_rules():
    run("promtool", "test", "rules", ROOT / "tests/platform/alerts_test.yaml")


def test_prometheus_scrapes_with_the_configuration_of_the_guide(token):
    guide = (ROOT / "bin/docs/how-to/monitor.md").read_text()
    blocks = [block.split("```")[0] for block in guide.split("```yaml\n")[1:]]
    settings = next(block for block in blocks if "scrape_configs" in block)
    settings = settings.replace("alerts.yaml", str(ALERTS)).replace("node1", "127.0.0.1")
    settings = settings.replace("/etc/prometheus/dlc-metrics-token", "node/metrics-token")
    (WORK / "prometheus.yaml").write_text("global: {scrape_interval: 1s}\n" + settings)
    start("prometheus", "prometheus", "--config.file", "prometheus.yaml")

    def query(expression):
        url = f"http://127.0.0.1:9090/api/v1/query?query={expression}"
        return json.load(urllib.request.urlopen(url))["data"]["result"]

    [done] = wait_until("Prometheus has the job", lambda: query("dlc_job_done_total"))
    assert (done["metric"]["job_id"], int(done["value"][1])) == ("0", len(sample_digits()))
    median = query("histogram_quantile(0.5,dlc_job_task_duration_seconds_bucket)")
    assert float(median[0]["value"][1]) > 0
    for metric in "dlc_job_running", "dlc_has_coordinator", "dlc_under_replicated_files":
        assert metric in ALERTS.read_text() and query(metric)
    url = f"https://127.0.0.1:6080/metrics?token={token}"
    text = urllib.request.urlopen(url, context=ssl._create_unverified_context()).read()
    run("promtool", "check", "metrics", input=text.decode())


def test_schemathesis_finds_no_server_error(token):
    checks = [
        "not_a_server_error",
        "status_code_conformance",
        "content_type_conformance",
        "response_schema_conformance",
        "ignored_auth",
    ]
    url = "http://127.0.0.1:6080/api/openapi.json"
    options = ["--header", f"Authorization: Bearer {token}", "--checks", ",".join(checks)]
    print(run("schemathesis", "run", url, *options, "--max-examples", "100", "--no-color"))
