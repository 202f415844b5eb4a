//! Users' own networks, as ONNX files.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use image::{Rgb, RgbImage};
use test_support::onnx::columns;
use test_support::{Cluster, TIMEOUT, dlc_command};

/// Four pictures with one bright column each. The fifth one is no picture.
pub fn draw_bars(dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    for column in 0..4 {
        let bright = |x| Rgb([if x == column { 200 } else { 9 }; 3]);
        let image = RgbImage::from_fn(4, 4, |x, _| bright(x));
        image.save(dir.join(format!("bar{column}.png"))).unwrap();
    }
}

/// Writes the network that names the brightest column, and its labels.
fn write_network(dir: &Path, labels: &str) {
    std::fs::create_dir_all(dir).unwrap();
    std::fs::write(dir.join("model.onnx"), columns(3, 4)).unwrap();
    let config = format!("{{\"id2label\": {labels}}}");
    std::fs::write(dir.join("config.json"), config).unwrap();
}

#[test]
fn an_onnx_file_is_published_on_its_first_use() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    write_network(&dir.join("first"), r#"{"0": "a", "1": "b", "2": "c", "3": "d"}"#);
    write_network(&dir.join("second"), r#"{"3": "z", "2": "y", "1": "x", "0": "w"}"#);
    let mut cluster = Cluster::with_nodes(dir, 3);
    let labels = |node: &str, model: &str, cluster: &Cluster| -> String {
        let rows = cluster.ok(node, &["classify", "--model", model, "bars"]);
        let labels = rows.lines().skip(1).map(|row| row.split(',').nth(1).unwrap());
        labels.collect()
    };
    assert_eq!(labels("n1", "first/model.onnx", &cluster), "abcd");
    // A name that another network has is never taken over.
    assert_eq!(labels("n2", "second/model.onnx", &cluster), "wxyz");
    assert_eq!(labels("n3", "first/model.onnx", &cluster), "abcd");
    assert_eq!(labels("n3", "second", &cluster), "wxyz");
    let names = |cluster: &Cluster| -> Vec<String> {
        let models = cluster.json("n1", &["models"])["models"].clone();
        let models = models.as_array().unwrap().clone();
        assert!(models.iter().all(|it| it["labels"] == 4 && it["bytes"].as_u64() > Some(50)));
        models.iter().map(|it| it["name"].as_str().unwrap().to_string()).collect()
    };
    assert_eq!(names(&cluster), ["model", "second"]);

    // Labels that somebody writes later belong to the same network.
    std::fs::write(dir.join("late.onnx"), columns(3, 4)).unwrap();
    assert_eq!(labels("n1", "late.onnx", &cluster), "0123");
    std::fs::write(dir.join("labels.txt"), "e\nf\ng\nh\n").unwrap();
    assert_eq!(labels("n2", "late", &cluster), "efgh");
    std::fs::write(dir.join("labels.txt"), "i\nj\nk\nl\n").unwrap();
    assert_eq!(labels("n2", "late.onnx", &cluster), "ijkl");
    assert_eq!(labels("n3", "late", &cluster), "ijkl");
    cluster.ok("n2", &["models", "remove", "late"]);

    cluster.ok("n1", &["upload_data", "bars/bar.png", "40"]);
    let submitted = cluster.json("n2", &["infer", "second/model.onnx", "bar.png", "3"]);
    let job = submitted["job"].as_u64().unwrap();
    cluster.wait_for_jobs("n1", TIMEOUT);
    let rows = cluster.result("n2", job);
    let expected = ["w", "x", "y", "z"].iter().cycle().take(40).enumerate();
    for (number, label) in expected {
        assert_eq!(rows[&format!("bar{number}.png")], Ok(label.to_string()));
    }

    // A published network survives the deletion of its files and a restart of all nodes.
    for name in ["models/model.onnx", "models/model.toml"] {
        cluster.ok("n1", &["delete", name]);
    }
    cluster.kill_all(&["n1", "n2", "n3"]);
    cluster.start_nodes(3);
    std::fs::remove_dir_all(dir.join("cache")).ok();
    assert_eq!(labels("n3", "model", &cluster), "abcd");
    cluster.ok("n2", &["models", "remove", "model"]);
    assert_eq!(names(&cluster), ["second"]);
    let gone = cluster.refused("n1", &["infer", "model", "bar.png", "3"]);
    assert!(gone.contains("published: second"), "{gone}");
}

/// Serves the repositories in `folder` as huggingface.co does. Files of the owner `cut` end too early, and those of `huge` have 3 GB.
fn serve_hub(folder: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let path = request[0].split(' ').nth(1).unwrap().to_string();
            let file = folder.join(path[1..].replace("/resolve/main", ""));
            let (status, body) = match std::fs::read(file) {
                Ok(body) => ("200 OK", body),
                Err(_) => ("404 Not Found", Vec::new()),
            };
            let length = body.len() + usize::from(path.starts_with("/cut") && !body.is_empty());
            let length = if path.starts_with("/huge") { 3 << 30 } else { length };
            let head = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
            );
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    format!("http://{addr}")
}

#[test]
fn a_network_is_fetched_by_its_name_on_hugging_face() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    for owner in ["some", "cut", "huge"] {
        let repository = dir.join("hub").join(owner).join("bars");
        let labels = r#"{"0": "a", "1": "b", "2": "c", "3": "d"}"#;
        write_network(&repository.join("onnx"), labels);
        std::fs::rename(repository.join("onnx/config.json"), repository.join("config.json"))
            .unwrap();
    }
    let cluster = Cluster::with_nodes(dir, 1);
    let classify = |endpoint: &str, model: &str| {
        let words = ["classify", "--provenance", "--model", model, "bars"];
        let mut command = dlc_command(cluster.nodes["n1"].addr, dir, &words);
        let output = command.env("HF_ENDPOINT", endpoint).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    };
    let hub = serve_hub(dir.join("hub"));
    let nowhere = "http://127.0.0.1:9";
    for (endpoint, model, expected) in [
        (&hub[..], "some/other", "has no file onnx/model.onnx"),
        (&hub[..], "cut/bars", "cut off"),
        (&hub[..], "huge/bars", "at most 2 GB"),
        (nowhere, "some/bars", "does not answer"),
    ] {
        let (rows, error) = classify(endpoint, model);
        assert!(rows.is_empty() && error.contains(expected), "{model}: {rows}{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }
    let (rows, notice) = classify(&hub, "some/bars");
    assert!(
        rows.starts_with("file,label,confidence,error,model,digest\nbars/bar0.png,a,"),
        "{rows}{notice}"
    );
    assert!(rows.contains(",bars,") && rows.lines().count() == 5, "{rows}");
    // The cluster has it now.
    assert_eq!(classify(nowhere, "some/bars").0, rows);
}
