//! The pages state only what has happened, while jobs and nodes change their states.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;
use test_support::onnx::{columns, save_model};
use test_support::{Browser, TIMEOUT, skipped, wait_until};

use crate::dashboard::get;
use crate::job_page::{dashboard_url, says, split_url, start_cluster};
use crate::shards::png;
use crate::stall::Stall;

fn write_job(dir: &Path, images: usize) {
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    for number in 0..images {
        fs::write(dir.join(format!("photos/{number:03}.png")), png(number)).unwrap();
    }
}

fn stall(dir: &Path, number: usize) -> Stall {
    Stall::new([dir.join(format!("photos/{number:03}.png"))].into_iter())
}

#[test]
fn a_page_follows_a_job_until_its_rows_have_gone_to_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_job(dir, 100);
    let cluster = start_cluster(dir, 2);
    let url = dashboard_url(&cluster, "n1");
    let open = |job: u32| Browser::open(&format!("{url}&job={job}"), 390);
    let Some(mut page) = open(0) else { return skipped("chromium is not installed") };
    let (addr, token) = split_url(&url);
    let ask = |path: &str| get(addr, &format!("/api/{path}token={token}"));
    let gallery = || serde_json::from_str::<Value>(&ask("jobs/0/gallery?").1).unwrap();

    let late = Stall::new((40..100).map(|number| dir.join(format!("photos/{number:03}.png"))));
    cluster.ok("n1", &["infer", "net.onnx", "./photos", "1", "--weight", "4"]);
    page.wait_for("tiles.children.length === 24");
    wait_until("the chart has the job's own rate", TIMEOUT, || {
        let chart: Value = serde_json::from_str(&ask("rates?").1).unwrap();
        let rate = cluster.json("n1", &["status"])["jobs"][0]["rate_10s"].as_f64().unwrap();
        let samples = chart["jobs"]["0"].as_array().into_iter().flatten();
        rate > 0.0 && samples.into_iter().any(|sample| sample["rate"].as_f64() >= Some(rate))
    });
    page.click("[name=pause]");
    page.wait_for(&says("paused"));
    assert_eq!(
        page.evaluate("/running|left|images.s/.test(job.firstElementChild.innerText)"),
        false
    );

    // Later responses neither take the images of an earlier one, nor the focus.
    let early = gallery()["rows"][0]["row"].take();
    page.evaluate("document.querySelector('.picture').focus()");
    drop(late);
    cluster.ok("n1", &["resume", "0"]);
    page.wait_for(&says("of 100 rows"));
    assert_eq!(page.evaluate("document.activeElement.className"), "picture");
    for skip in [0, 24, 48] {
        assert_eq!(ask(&format!("jobs/0/gallery?skip={skip}&")).0, 200);
    }
    assert_eq!(ask(&format!("jobs/0/images/{}?", early.as_str().unwrap())).0, 200);

    // The error of a button belongs to its job.
    page.wait_for("!!document.querySelector('[name=download]')");
    cluster.ok("n1", &["delete", "0.csv"]);
    page.click("[name=download]");
    page.wait_for("document.getElementById('action-error').textContent !== ''");
    page.evaluate("location.hash = location.hash.replace('job=0', 'job=1')");
    page.wait_for("document.getElementById('action-error').textContent === ''");

    cluster.ok("n1", &["infer", "net.onnx", "./photos", "--out", "rows.csv"]);
    for mut page in [page, open(1).unwrap()] {
        page.wait_for(&format!("{} && {}", says("rows.csv"), says("The last 24 rows")));
        page.wait_for("!document.querySelector('#job-actions button')");
        page.wait_for("!!document.querySelector('.picture [src]')");
        page.check_accessibility("freed rows");
    }

    let _first = stall(dir, 0);
    cluster.ok("n1", &["infer", "net.onnx", "./photos/000*", "1"]);
    cluster.ok("n1", &["cancel", "2"]);
    open(2).unwrap().wait_for(&says("No rows."));
}

#[test]
fn a_stopped_node_has_not_failed_and_figures_without_a_quorum_are_stale() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_job(dir, 10);
    let mut cluster = start_cluster(dir, 4);
    let Some(mut page) = Browser::open(&dashboard_url(&cluster, "n2"), 1280) else {
        return skipped("chromium is not installed");
    };
    cluster.nodes["n1"].signal(Signal::TERM);
    page.wait_for("rates.textContent.includes('n1 stopped')");
    assert_eq!(page.evaluate("rates.textContent.includes('failed')"), false);

    let _last = stall(dir, 9);
    cluster.ok("n2", &["infer", "net.onnx", "./photos", "1"]);
    page.evaluate("location.hash += '&job=0'");
    page.wait_for("stale.hidden && /in progress.*images.s/s.test(job.innerText)");
    cluster.kill_all(&["n3", "n4"]);
    page.wait_for(&format!("{} && {}", says("No fresh figures"), says("last seen in progress")));
    assert_eq!(page.evaluate("/left|images.s/.test(job.firstElementChild.innerText)"), false);
    page.check_accessibility("stale job");
}
