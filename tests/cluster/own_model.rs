//! Users' own networks, as ONNX files.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use image::{Rgb, RgbImage};
use test_support::onnx::{
    columns, external, file, graph, integer, integers, node, subgraph, value, weights,
};
use test_support::{Cluster, TIMEOUT, dlc_command};

/// Four pictures with one bright column each. The fifth one is no picture.
fn draw_bars(dir: &Path) {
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
    for name in ["n1", "n2", "n3"] {
        cluster.kill(name);
    }
    cluster.start_nodes(3);
    std::fs::remove_dir_all(dir.join("cache")).ok();
    assert_eq!(labels("n3", "model", &cluster), "abcd");
    cluster.ok("n2", &["models", "remove", "model"]);
    assert_eq!(names(&cluster), ["second"]);
    let gone = cluster.refused("n1", &["infer", "model", "bar.png", "3"]);
    assert!(gone.contains("published: second"), "{gone}");
}

/// Serves the repositories in `folder` as huggingface.co does. Files of the owner `cut` end too early.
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
    for owner in ["some", "cut"] {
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

/// A network whose output is a number for each column, after `nodes` have made `y` of `x`.
fn network(nodes: &[Vec<u8>], tensors: &[Vec<u8>]) -> Vec<u8> {
    let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
    let last = node("ReduceMean", &["y"], &["z"], &sums);
    let nodes: Vec<_> = nodes.iter().cloned().chain([last]).collect();
    let (input, output) = (value("x", 1, &[-1, 3, 4, 4]), value("z", 1, &[-1, 4]));
    file(graph(&nodes, tensors, &[input], &[output]))
}

/// Repeats a step for ages.
fn endless() -> Vec<u8> {
    let step = [node("Identity", &["c"], &["c2"], &[]), node("Neg", &["v"], &["v2"], &[])];
    let inputs = [value("i", 7, &[]), value("c", 9, &[]), value("v", 1, &[-1, 3, 4, 4])];
    let outputs = [value("c2", 9, &[]), value("v2", 1, &[-1, 3, 4, 4])];
    let body = subgraph("body", graph(&step, &[], &inputs, &outputs));
    let turns = weights("turns", 7, &[], i64::MAX.to_le_bytes().into());
    network(&[node("Loop", &["turns", "", "x"], &["y"], &[body])], &[turns])
}

/// Asks for 4 TB.
fn greedy() -> Vec<u8> {
    let sides: Vec<u8> =
        [10_000i64, 10_000, 10_000, 1].iter().flat_map(|it| it.to_le_bytes()).collect();
    let sides = weights("sides", 7, &[4], sides);
    let nodes = [
        node("ReduceMax", &["x"], &["m"], &[integer("keepdims", 1)]),
        node("Expand", &["m", "sides"], &["big"], &[]),
        node("ReduceMax", &["big"], &["n"], &[integer("keepdims", 1)]),
        node("Add", &["x", "n"], &["y"], &[]),
    ];
    network(&nodes, &[sides])
}

#[test]
fn bad_networks_are_refused_in_one_sentence_and_harm_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    let cluster = Cluster::with_nodes(dir, 2);
    let same = |kind: &str| network(&[node(kind, &["x"], &["y"], &[])], &[]);
    let foreign =
        |path: &str| network(&[node("Neg", &["x"], &["y"], &[])], &[external("w", &[1], path, 0)]);
    let whole = same("Neg");
    let addr = cluster.nodes["n1"].addr;
    let refuse = |name: &str, content: &[u8], reason: &str| {
        std::fs::write(dir.join(name), content).unwrap();
        let output = test_support::dlc(addr, dir, &["classify", "--model", name, "bars"]);
        assert_eq!(output.status, 1, "{output:?}");
        let error = output.stderr;
        // A long trial is announced.
        let is_answer = |line: &&str| !line.starts_with("a node tries ");
        let lines: Vec<&str> = error.lines().filter(is_answer).collect();
        assert!(lines.len() == 1 && lines[0].contains(reason), "{reason}: {error}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| refuse("endless.onnx", &endless(), "within 30 s"));
        refuse("text.onnx", b"this is a text", "not an ONNX file");
        refuse("cut.onnx", &whole[..whole.len() / 2], "not an ONNX file");
        refuse("odd.onnx", &same("Frobnicate"), "Frobnicate");
        refuse("greedy.onnx", &greedy(), "memory");
        refuse("foreign.onnx", &foreign("/etc/passwd"), "outside of its folder");
        let odd = file(graph(
            &[node("Neg", &["x"], &["y"], &[])],
            &[],
            &[value("x", 1, &[-1, 4, 4, 3])],
            &[value("y", 1, &[-1, 3])],
        ));
        refuse("last.onnx", &odd, "channels first");
        refuse("lost.onnx", &foreign("lost.data"), "lost.data");
        let huge = std::fs::File::create(dir.join("huge.onnx")).unwrap();
        huge.set_len(3 << 30).unwrap();
        let error = cluster.refused("n1", &["classify", "--model", "huge.onnx", "bars"]);
        assert!(error.contains("3.2 GB"), "{error}");
        // Tasks do not wait for the trial.
        std::fs::write(dir.join("good.onnx"), &whole).unwrap();
        cluster.ok("n2", &["classify", "--model", "good.onnx", "bars"]);
    });
    cluster.wait_for_members(2);
    let models = cluster.json("n2", &["models"]);
    assert_eq!(models["models"].as_array().unwrap().len(), 1, "{models}");
    assert_eq!(cluster.json("n2", &["job_info"])["jobs"], serde_json::json!([]));
}
