//! Malicious and malformed ONNX models: infinite loops, memory bombs and path traversal.

use std::os::unix::fs::symlink;

use image::{Rgb, RgbImage};
use test_support::onnx::{
    columns, external, file, floats, graph, integer, integers, node, save_model, subgraph, value,
    weights,
};
use test_support::{Cluster, TIMEOUT};

use crate::custom_models::draw_bars;

/// Builds a model in which `nodes` compute `y` from the input `x`. Its logits are the column means
/// of `y`.
fn model(nodes: &[Vec<u8>], tensors: &[Vec<u8>]) -> Vec<u8> {
    let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
    let last = node("ReduceMean", &["y"], &["z"], &sums);
    let nodes: Vec<_> = nodes.iter().cloned().chain([last]).collect();
    let input = value("x", 1, &[-1, 3, 4, 4]);
    let output = value("z", 1, &[-1, 4]);
    file(graph(&nodes, tensors, &[input], &[output]))
}

/// Returns the operators and the weight that set `evil` if any image of the batch is white. Warm-up
/// inputs are not, so the model passes its warm-up.
fn trigger() -> ([Vec<u8>; 3], Vec<u8>) {
    let nodes = [
        node(
            "ReduceMin",
            &["x"],
            &["least"],
            &[integers("axes", &[1, 2, 3]), integer("keepdims", 0)],
        ),
        node("ReduceMax", &["least"], &["most"], &[integer("keepdims", 0)]),
        node("Greater", &["most", "limit"], &["evil"], &[]),
    ];
    (nodes, floats("limit", &[], &[1.0]))
}

/// A model that loops almost forever if `condition` holds. An empty `condition` always holds.
fn endless_loop(condition: &str) -> Vec<u8> {
    let step = [node("Identity", &["c"], &["c2"], &[]), node("Neg", &["v"], &["v2"], &[])];
    let inputs = [value("i", 7, &[]), value("c", 9, &[]), value("v", 1, &[-1, 3, 4, 4])];
    let outputs = [value("c2", 9, &[]), value("v2", 1, &[-1, 3, 4, 4])];
    let body = subgraph("body", graph(&step, &[], &inputs, &outputs));
    let trip_count = weights("turns", 7, &[], i64::MAX.to_le_bytes().into());
    let (nodes, limit) = trigger();
    let repeat = node("Loop", &["turns", condition, "x"], &["y"], &[body]);
    model(&[&nodes[..], &[repeat]].concat(), &[trip_count, limit])
}

/// A model that allocates 4 TB.
fn memory_bomb() -> Vec<u8> {
    let shape: Vec<u8> =
        [10_000i64, 10_000, 10_000, 1].iter().flat_map(|size| size.to_le_bytes()).collect();
    let shape = weights("sides", 7, &[4], shape);
    let nodes = [
        node("ReduceMax", &["x"], &["m"], &[integer("keepdims", 1)]),
        node("Expand", &["m", "sides"], &["big"], &[]),
        node("ReduceMax", &["big"], &["n"], &[integer("keepdims", 1)]),
        node("Add", &["x", "n"], &["y"], &[]),
    ];
    model(&nodes, &[shape])
}

/// A model that allocates 2 GB, but only for a white image.
fn triggered_memory_bomb() -> Vec<u8> {
    let integers = |name, number: i64| weights(name, 7, &[1], number.to_le_bytes().into());
    let (nodes, limit) = trigger();
    let more = [
        node("Where", &["evil", "much", "little"], &["sides"], &[]),
        node("Expand", &["most", "sides"], &["big"], &[]),
        node("ReduceMax", &["big"], &["n"], &[]),
        node("Add", &["x", "n"], &["y"], &[]),
    ];
    model(&[&nodes[..], &more].concat(), &[limit, integers("much", 1 << 29), integers("little", 1)])
}

#[test]
fn a_model_that_fails_after_warm_up_fails_only_the_triggering_images() {
    for count in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        draw_bars(&dir.join("bars"));
        RgbImage::from_pixel(4, 4, Rgb([255; 3])).save(dir.join("white.png")).unwrap();
        draw_bars(&dir.join("mixed"));
        std::fs::copy(dir.join("white.png"), dir.join("mixed/bar1white.png")).unwrap();
        let cluster = Cluster::with_nodes(dir, count);
        for (name, file, reason) in [
            ("endless.onnx", endless_loop("evil"), "took too long"),
            ("greedy.onnx", triggered_memory_bomb(), "too much memory"),
        ] {
            save_model(dir.join(name), file);
            // All in one task, so that the first attempt fails for the whole batch.
            let args = ["infer", name, "mixed", "5", "--out", "-"];
            let output = test_support::dlc(cluster.nodes["n1"].addr, dir, &args);
            let rows: Vec<&str> = output.stdout.lines().skip(1).collect();
            let labels: Vec<&str> = rows.iter().map(|row| row.split(',').nth(1).unwrap()).collect();
            assert_eq!(labels, ["0", "1", "", "2", "3"], "{output:?}");
            assert!(output.status == 3 && rows[2].contains(reason), "{output:?}");
        }
        // This job would take many minutes, but must not starve other jobs.
        std::fs::copy(dir.join("white.png"), dir.join("white0.png")).unwrap();
        test_support::repeat_files(&dir.join("white.png"), 1, 500);
        cluster.ok("n1", &["upload_data", "white.png", "500"]);
        cluster.ok("n1", &["infer", "endless", "white.png", "100"]);
        save_model(dir.join("good.onnx"), columns(3, 4));
        cluster.ok("n1", &["infer", "good.onnx", "bars", "--out", "-"]);
        assert_eq!(cluster.json("n1", &["job_info"])["jobs"][2]["status"], "IN_PROGRESS");
        cluster.wait_for_members(count);
    }
}

#[test]
fn invalid_models_are_rejected_with_one_line_and_harm_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    let cluster = Cluster::with_nodes(dir, 2);
    let unary = |kind: &str| model(&[node(kind, &["x"], &["y"], &[])], &[]);
    let with_external_data =
        |path: &str| model(&[node("Neg", &["x"], &["y"], &[])], &[external("w", &[1], path, 0)]);
    let valid = unary("Neg");
    let addr = cluster.nodes["n1"].addr;
    let assert_rejected = |name: &str, content: &[u8], reason: &str| {
        std::fs::write(dir.join(name), content).unwrap();
        let output = test_support::dlc(addr, dir, &["infer", name, "bars", "--out", "-"]);
        assert_eq!(output.status, 1, "{output:?}");
        let error = output.stderr;
        // Ignore the notice about a slow warm-up.
        let is_error = |line: &&str| !line.starts_with("still loading ");
        let lines: Vec<&str> = error.lines().filter(is_error).collect();
        assert!(lines.len() == 1 && lines[0].contains(reason), "{reason}: {error}");
    };
    save_model(dir.join("valid.onnx"), &valid);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_rejected("endless.onnx", &endless_loop(""), "took too long"));
        assert_rejected("text.onnx", b"this is a text", "not an ONNX file");
        assert_rejected("cut.onnx", &valid[..valid.len() / 2], "not an ONNX file");
        assert_rejected("odd.onnx", &unary("Frobnicate"), "Frobnicate");
        assert_rejected("greedy.onnx", &memory_bomb(), "memory");
        assert_rejected(
            "foreign.onnx",
            &with_external_data("/etc/passwd"),
            "outside its directory",
        );
        let four_channels = file(graph(
            &[node("Neg", &["x"], &["y"], &[])],
            &[],
            &[value("x", 1, &[-1, 4, 4, 4])],
            &[value("y", 1, &[-1, 3])],
        ));
        assert_rejected("last.onnx", &four_channels, "1 or 3 channels");
        assert_rejected("lost.onnx", &with_external_data("lost.data"), "lost.data");
        // These files have 1 MiB, and the model would have 40 MiB.
        std::fs::write(dir.join("once.data"), vec![0; 1 << 20]).unwrap();
        let repeat = |index| external(&format!("w{index}"), &[1 << 18], "once.data", 0);
        let repeated = Vec::from_iter((0..40).map(repeat));
        let repeated = model(&[node("Neg", &["x"], &["y"], &[])], &repeated);
        assert_rejected("repeated.onnx", &repeated, "its files have only 1 MB");
        // Each external tensor is within the size limit, but their sum is not.
        std::fs::File::create(dir.join("part.data")).unwrap().set_len(6 << 30).unwrap();
        let parts = ["a", "b", "c"].map(|name| external(name, &[1], "part.data", 0));
        assert_rejected("many.onnx", &model(&[], &parts), "the limit for a model is 16 GB");
        let private = tempfile::NamedTempFile::new().unwrap();
        symlink(private.path(), dir.join("link.data")).unwrap();
        assert_rejected(
            "link.onnx",
            &with_external_data("link.data"),
            "is a link that points outside",
        );
        // The model may lie among the user's other files.
        std::fs::write(dir.join("id_rsa"), "1234").unwrap();
        symlink("id_rsa", dir.join("soft.data")).unwrap();
        std::fs::hard_link(dir.join("id_rsa"), dir.join("hard.data")).unwrap();
        for (location, reason) in [
            ("id_rsa", "one of your other files"),
            (".config/key.data", "one of your other files"),
            ("documents/key.bin", "one of your other files"),
            ("soft.data", "is a link"),
            ("hard.data", "is a hard link"),
        ] {
            assert_rejected("thief.onnx", &with_external_data(location), reason);
        }
        std::fs::create_dir(dir.join("spy")).unwrap();
        symlink(private.path(), dir.join("spy/labels.txt")).unwrap();
        assert_rejected("spy/spy.onnx", &valid, "is a link that points outside");
        let huge = std::fs::File::create(dir.join("huge.onnx")).unwrap();
        huge.set_len(30 << 30).unwrap();
        let error = cluster.refused("n1", &["infer", "huge.onnx", "bars", "--out", "-"]);
        assert!(error.contains("32.2 GB"), "{error}");
        // Other models keep working while the endless one is warming up.
        save_model(dir.join("good.onnx"), &valid);
        cluster.ok("n2", &["infer", "good.onnx", "bars", "--out", "-"]);
    });
    cluster.wait_for_members(2);
    let models = cluster.json("n2", &["models"]);
    assert_eq!(models["models"].as_array().unwrap().len(), 1, "{models}");
    assert_eq!(cluster.wait_for_jobs("n2", TIMEOUT), 1, "only the valid model got a job");
}
