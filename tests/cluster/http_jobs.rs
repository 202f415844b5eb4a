//! `/api/jobs`, the user guide's Python example, and the metrics of jobs.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};
use test_support::digits::{Split, write_digits};
use test_support::{Cluster, TIMEOUT, root, wait_until};

use crate::dashboard::{address_and_token, get, parse_metrics, send, start};

const DIGITS: usize = 50;

pub fn call(addr: SocketAddr, token: &str, route: &str, body: &Value) -> (u16, Value) {
    let body = body.to_string();
    let headers = format!(
        "Host: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {}",
        body.len()
    );
    let (status, body) = send(addr, &format!("{route} HTTP/1.1\r\n{headers}\r\n\r\n{body}"));
    (status, serde_json::from_str(&body).unwrap_or(Value::String(body)))
}

/// Returns the Python block of the reference that submits a job.
fn python_example() -> String {
    let guide = std::fs::read_to_string(root().join("bin/docs/reference/http.md")).unwrap();
    let blocks = guide.split("```python\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.into_iter().find(|block| block.contains("/api/jobs")).unwrap().into()
}

#[test]
fn a_script_submits_a_job_and_gets_its_table() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, DIGITS).is_none() {
        return;
    }
    std::fs::write(dir.join("digits/broken.png"), "no image").unwrap();
    let mut cluster = Cluster::new(dir);
    let (addr, token) = start(&mut cluster, dir, "n1", "127.0.0.1:0");
    cluster.wait_for_members(1);
    cluster.ok("n1", &["upload_data", "digits"]);

    let example = python_example();
    assert!(example.lines().count() <= 10, "{example}");
    let example =
        example.replace("127.0.0.1:6080", &addr.to_string()).replace("/var/lib/dlc", "n1");
    let example = example.replace("resnet50", "lenet").replace("/data/images", "digits");
    let output = Command::new("python3")
        .args(["-c", &example])
        .env("no_proxy", "*")
        .current_dir(dir)
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    cluster.ok("n1", &["results", "0", "expected.parquet"]);
    let read = |name| std::fs::read(dir.join(name)).unwrap();
    assert!(read("rows.parquet") == read("expected.parquet"));

    let (_, job) = call(addr, &token, "GET /api/jobs/0", &Value::Null);
    assert_eq!(
        json!([job["status"], job["count"], job["errors"]]),
        json!(["COMPLETED", DIGITS + 1, 1])
    );
    let metrics = parse_metrics(&get(addr, "/metrics").1);
    let of_job = |name: &str| metrics[&format!("dlc_job_{name}{{job_id=\"0\",model=\"lenet\"}}")];
    let values = ["done_total", "errors_total", "backlog", "running"].map(of_job);
    assert_eq!(values, [DIGITS as f64 + 1.0, 1.0, 0.0, 0.0]);
    assert!((2.0..=DIGITS as f64).contains(&of_job("task_duration_seconds_count")));
    assert_eq!(
        [metrics["dlc_under_replicated_files"], metrics["dlc_coordinator_term"].signum()],
        [0.0, 1.0]
    );
    let reference = include_str!("../../bin/docs/reference/monitoring.md");
    for name in reference.split('`').filter(|code| code.starts_with("dlc_")) {
        assert!(metrics.keys().any(|series| series.starts_with(name)), "{name} is missing");
    }

    // One input is unreadable, so this job cannot end.
    cluster.upload_with_unreadable("n1", "digits/digit.png", 3);
    let submission = json!({
        "model": "lenet", "dataset": "digit.png", "batch": 2, "embeddings": true,
        "precision": "half",
    });
    assert_eq!(call(addr, &token, "POST /api/jobs", &submission), (200, json!({ "job": 1 })));
    assert_eq!(call(addr, &token, "GET /api/jobs/1/results.jsonl", &Value::Null).0, 409);
    assert_eq!(call(addr, &token, "GET /api/jobs/1", &Value::Null).1["precision"], "half");
    wait_until("the job has a backlog", TIMEOUT, || {
        let metrics = parse_metrics(&get(addr, "/metrics").1);
        metrics.get("dlc_job_backlog{job_id=\"1\",model=\"lenet\"}") >= Some(&1.0)
    });
    let cancelled = call(addr, &token, "DELETE /api/jobs/1", &Value::Null);
    assert_eq!(cancelled, (200, json!({ "job": 1, "status": "CANCELLED" })));
    for (file, status) in [
        ("results.jsonl", 409),
        ("results.jsonl?partial=true", 200),
        ("results.csv?partial=true", 400),
        ("results.txt", 404),
    ] {
        assert_eq!(call(addr, &token, &format!("GET /api/jobs/1/{file}"), &Value::Null).0, status);
    }
}

#[test]
fn a_submission_with_a_key_starts_one_job_on_any_node_and_after_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    image::GrayImage::new(28, 28).save(dir.join("a.png")).unwrap();
    let mut cluster = Cluster::new(dir);
    let names = ["n1", "n2", "n3"];
    let servers = names.map(|name| start(&mut cluster, dir, name, "127.0.0.1:0"));
    cluster.wait_for_members(3);
    cluster.wait_for_voters();
    cluster.ok("n1", &["put", "a.png", "a.png"]);
    cluster.ok("n1", &["infer", "lenet", "a.png"]);
    let submit = |(addr, token): &(SocketAddr, String), key: &str, weight: u32| {
        let submission = json!({ "model": "lenet", "dataset": "a.png", "weight": weight });
        call(*addr, &format!("{token}\r\nIdempotency-Key: {key}"), "POST /api/jobs", &submission)
    };
    let first = (200, json!({ "job": 1 }));
    std::thread::scope(|scope| {
        for server in &servers {
            scope.spawn(|| assert_eq!(submit(server, "monday", 1), first));
        }
    });

    let coordinator = cluster.wait_for_coordinator("n1");
    cluster.kill(&coordinator);
    let survivor = names.iter().position(|name| *name != coordinator).unwrap();
    wait_until("another node coordinates", TIMEOUT, || {
        cluster.coordinator(names[survivor]).is_some_and(|name| name != coordinator)
    });
    let server = &servers[survivor];
    assert_eq!(submit(server, "monday", 2).0, 409);
    assert_eq!(submit(server, "", 1).0, 400);
    assert_eq!(submit(server, "tuesday", 1), (200, json!({ "job": 2 })));
    cluster.ok(names[survivor], &["models", "remove", "lenet"]);
    assert_eq!(submit(server, "monday", 1), first);
}

#[test]
fn every_route_needs_the_api_token_and_takes_only_names() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(dir.path());
    let (addr, token) = start(&mut cluster, dir.path(), "n1", "127.0.0.1:0");
    cluster.wait_for_members(1);

    let description: Value = serde_json::from_str(&get(addr, "/api/openapi.json").1).unwrap();
    let paths = description["paths"].as_object().unwrap();
    for (path, item) in paths.iter().filter(|(path, _)| path.starts_with("/api/jobs")) {
        for method in item.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let route = format!("{} {}", method.to_uppercase(), path.replace("{job}", "7"));
            assert_eq!(call(addr, "", &route, &Value::Null).0, 401, "{route}");
            let (status, body) = call(addr, &token, &route, &Value::Null);
            assert!(item[method]["responses"].get(status.to_string()).is_some(), "{route}: {body}");
            assert!(status != 404 || body.to_string().contains("job 7"), "{route}: {body}");
        }
    }
    for (field, value, status) in [
        ("model", json!("/etc/model.onnx"), 400),
        ("model", json!("model.onnx"), 400),
        ("model", json!("timm/resnet18.a1_in1k"), 400),
        ("model", json!("Cargo.toml"), 404),
        ("dataset", json!(""), 400),
        ("dataset", json!("/etc"), 404),
        ("batch_size", json!(0), 400),
        ("dataset", json!("gs://bucket/photos"), 400),
        ("limit", json!(0), 400),
        ("top", json!(0), 400),
        ("threshold", json!(50), 400),
        ("task", json!("segmentation"), 400),
        ("labels", json!("/etc/labels.txt"), 400),
        ("embedings", json!(true), 400),
    ] {
        let mut submission = json!({ "model": "lenet", "dataset": "none" });
        submission[field] = value;
        let response = call(addr, &token, "POST /api/jobs", &submission);
        assert_eq!(response.0, status, "{submission}: {response:?}");
    }
}

#[test]
fn a_script_prunes_a_table_and_learns_of_a_missing_part() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let [images, tables] = ["images", "tables"].map(|name| dir.join(name));
    for directory in [&images, &tables] {
        std::fs::create_dir(directory).unwrap();
    }
    for name in ["a.png", "b.png"] {
        image::GrayImage::new(28, 28).save(images.join(name)).unwrap();
    }
    let mut cluster = Cluster::new(dir);
    let [share, writable] = [&images, &tables].map(|path| path.to_str().unwrap());
    let options = ["--join", "--http", "127.0.0.1:0", "--share", share, "--writable", writable];
    cluster.start_with("n1", &options).unwrap();
    let (addr, token) = address_and_token(dir, "n1");
    cluster.wait_for_members(1);
    let run = |prune: bool| {
        let out = format!("{}/", tables.display());
        let request = json!({ "model": "lenet", "dataset": images, "out": out, "prune": prune });
        let (status, submitted) = call(addr, &token, "POST /api/jobs", &request);
        assert_eq!(status, 200, "{submitted}");
        let job = submitted["job"].to_string();
        cluster.ok("n1", &["wait", &job]);
        call(addr, &token, &format!("GET /api/jobs/{job}"), &Value::Null).1
    };

    run(false);
    std::fs::remove_file(images.join("b.png")).unwrap();
    assert_eq!(run(false)["vanished"], 1);
    assert_eq!(run(true)["removed"], 1);

    let manifest = std::fs::read(tables.join("_manifest.json")).unwrap();
    let part = serde_json::from_slice::<Value>(&manifest).unwrap()["parts"][0]["name"].take();
    std::fs::remove_file(tables.join(part.as_str().unwrap())).unwrap();
    assert_eq!(run(false)["missing_parts"], json!([part]));
    assert_eq!(run(false)["missing_parts"], json!([]));
}
