//! The tables of `infer` and `results`: formats, pipes, top-k labels and embeddings.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use parquet::file::reader::SerializedFileReader;
use parquet::record::{ListAccessor as _, RowAccessor as _};
use serde_json::{Value, json};
use test_support::onnx::{columns, file, graph, integer, integers, node, save_model, value};
use test_support::{Cluster, dlc_command};

use crate::custom_models::draw_bars;

/// A model with these outputs: the `tokens` of an image, the mean of each of its `columns`, and the
/// negated means as `pooler_output`, in half precision.
fn model(outputs: &[&str]) -> Vec<u8> {
    let mean = |output, axes: &[i64]| {
        node("ReduceMean", &["x"], &[output], &[integers("axes", axes), integer("keepdims", 0)])
    };
    let nodes = [
        mean("tokens", &[1]),
        mean("columns", &[1, 2]),
        node("Neg", &["columns"], &["negated"], &[]),
        node("Cast", &["negated"], &["pooler_output"], &[integer("to", 10)]),
    ];
    let declare = |name: &&str| match *name {
        "tokens" => value(name, 1, &[-1, 4, 4]),
        "columns" => value(name, 1, &[-1, 4]),
        _ => value(name, 10, &[-1, 4]),
    };
    let outputs = Vec::from_iter(outputs.iter().map(declare));
    file(graph(&nodes, &[], &[value("x", 1, &[-1, 3, 4, 4])], &outputs))
}

/// Starts a node. The dataset `bar.png` has four images, of which image N is bright in column N,
/// and then a corrupt one.
fn start(dir: &Path) -> Cluster {
    draw_bars(&dir.join("bars"));
    std::fs::write(dir.join("bars/bar4.png"), "corrupt").unwrap();
    let cluster = Cluster::with_nodes(dir, 1);
    for name in (0..5).map(|number| format!("bar{number}.png")) {
        cluster.ok("n1", &["put", &format!("bars/{name}"), &name]);
    }
    cluster
}

/// Runs a command that succeeds, apart from the error row of the corrupt image.
#[track_caller]
fn run(cluster: &Cluster, line: &str) -> String {
    let output = cluster.dlc("n1", &Vec::from_iter(line.split(' ')));
    assert!([0, 3].contains(&output.status), "{line}: {output:?}");
    output.stdout
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str, reason: &str) {
    let error = cluster.refused("n1", &Vec::from_iter(line.split(' ')));
    assert!(error.contains(reason), "{line}: {error}");
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the index of the smallest value in the embedding of a row.
fn smallest(row: &Value) -> usize {
    let values = row["embedding"].as_array().unwrap().iter().map(|value| value.as_f64().unwrap());
    values.enumerate().min_by(|a, b| a.1.total_cmp(&b.1)).unwrap().0
}

#[test]
fn a_job_gives_labels_and_embeddings_from_one_pass() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let cluster = start(dir.path());
    save_model(at("net.onnx"), model(&["pooler_output", "columns"]));
    std::fs::write(at("labels.txt"), "a\nb\nc\nd\n").unwrap();
    let infer = "infer net.onnx bar.png --top 2 --embeddings";
    assert_refused(&cluster, &format!("{infer} --out -"), "CSV cannot hold embeddings");
    assert_refused(&cluster, &format!("{infer} --out rows.txt"), ".csv, .jsonl or .parquet");
    assert_eq!(cluster.json("n1", &["models"])["models"], json!([]), "nothing was done");

    let printed = parse_lines(&run(&cluster, &format!("--json {infer} --out -")));
    assert_eq!(cluster.json("n1", &["stats"])["images_classified"], 4);
    // The second run replaces the file of the first.
    run(&cluster, &format!("{infer} --out local.parquet"));
    run(&cluster, &format!("{infer} --out local.parquet"));
    let written = cluster.json("n1", &["results", "0", "job.jsonl"]);
    assert_eq!(written, json!({ "job": 0, "rows": 5, "complete": true }));
    let stored = parse_lines(&std::fs::read_to_string(at("job.jsonl")).unwrap());
    for rows in [&printed, &stored] {
        for (number, (row, label)) in rows.iter().zip(["a", "b", "c", "d"]).enumerate() {
            assert!(row["label"] == label && row["top"][0]["label"] == label, "{row}");
            assert_eq!((row["top"].as_array().unwrap().len(), smallest(row)), (2, number), "{row}");
        }
        assert!(rows[4]["error"].is_string() && rows[4]["embedding"].is_null(), "{}", rows[4]);
    }
    run(&cluster, "results 0 job.parquet");
    for (name, expected) in [("local.parquet", &printed), ("job.parquet", &stored)] {
        let rows = SerializedFileReader::new(File::open(at(name)).unwrap()).unwrap().into_iter();
        let rows = Vec::from_iter(rows.map(Result::unwrap));
        assert_eq!(rows.len(), 5);
        for (row, expected) in rows.iter().zip(&expected[..4]) {
            assert_eq!(expected["file"], **row.get_string(0).unwrap());
            assert_eq!(expected["label"], **row.get_string(1).unwrap());
            let first = row.get_list(5).unwrap().get_float(0).unwrap();
            assert_eq!(first, expected["embedding"][0].as_f64().unwrap() as f32);
        }
    }
    assert_refused(&cluster, "results 0 job.csv", "CSV cannot hold embeddings");
    assert_refused(&cluster, "get 0.csv job.csv", "run `results 0 FILE.parquet`");
    assert!(!at("job.csv").exists());

    // libtorch also computes the label and the embedding in one forward pass.
    let digit = parse_lines(&run(&cluster, "--json infer lenet bar.png --embeddings --out -"));
    assert!(digit[0]["label"].is_string(), "{}", digit[0]);
    assert_eq!(digit[0]["embedding"].as_array().unwrap().len(), 84);
}

#[test]
fn an_embedding_model_is_not_given_labels() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start(dir.path());
    save_model(dir.path().join("net.onnx"), model(&["tokens", "pooler_output"]));
    // These labels belong to the classifier that the model was cut from.
    std::fs::write(dir.path().join("labels.txt"), "cat\ndog\n").unwrap();
    assert_refused(&cluster, "infer net.onnx bar.png --out -", "\"pooler_output\" as an embedding");
    assert_refused(&cluster, "infer net bar.png --top 2", "--top does not apply");
    run(&cluster, "infer net bar.png");
    run(&cluster, "wait 0");
    for line in ["--json infer net bar.png --embeddings --out -", "--json results 0 -"] {
        let rows = parse_lines(&run(&cluster, line));
        for (number, row) in rows[..4].iter().enumerate() {
            assert!(row.get("label").is_none() && row["error"].is_null(), "{row}");
            assert_eq!(smallest(row), number);
        }
    }
    assert_eq!(run(&cluster, "tail 0 5").lines().next(), Some("bar0.png,"));
}

#[test]
fn tables_flow_through_pipes_and_standard_output() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let cluster = start(dir.path());
    save_model(at("net.onnx"), columns(3, 4));
    let infer = "infer net.onnx bar.png";
    let printed = run(&cluster, &format!("{infer} --out -"));
    run(&cluster, "results 0 rows.parquet");
    let through_pipe = |name: &str, command: &str| {
        assert!(Command::new("mkfifo").arg(at(name)).status().unwrap().success());
        let path = at(name);
        let reader = std::thread::spawn(|| std::fs::read(path).unwrap());
        run(&cluster, &format!("{command} {name}"));
        reader.join().unwrap()
    };
    assert_eq!(through_pipe("pipe", &format!("{infer} --out")).trim_ascii(), printed.as_bytes());
    assert_eq!(
        through_pipe("pipe.parquet", "results 0"),
        std::fs::read(at("rows.parquet")).unwrap()
    );
    assert_refused(&cluster, &format!("{infer} --out new.csv --report pipe"), "not a regular file");

    // Standard output may be a regular file, and gets nothing but the table.
    let addr = cluster.nodes["n1"].addr;
    let mut command = dlc_command(addr, dir.path(), &["results", "0", "/dev/stdout"]);
    assert!(command.stdout(File::create(at("redirected")).unwrap()).status().unwrap().success());
    run(&cluster, "get 0.csv rows.csv");
    assert_eq!(std::fs::read(at("redirected")).unwrap(), std::fs::read(at("rows.csv")).unwrap());
}

#[test]
fn only_an_empty_file_or_an_unedited_table_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let cluster = start(dir.path());
    save_model(dir.path().join("net.onnx"), columns(3, 4));
    run(&cluster, "infer net.onnx bar.png");
    run(&cluster, "wait 0");
    for (number, command) in ["infer net bar.png --out", "results 0"].iter().enumerate() {
        for (name, text) in [
            ("labels.csv", "file,label\nbar0.png,cat\n"),
            ("checked.csv", "file,label,confidence,error,checked\n"),
            ("metadata.jsonl", "{\"file\":\"bar0.png\",\"label\":\"cat\"}\n"),
            ("notes.parquet", "notes"),
            ("copied.csv", "file,label,confidence,error\na,b,1,\n"),
        ] {
            write(name, text);
            assert_refused(&cluster, &format!("{command} {name}"), "not an earlier output");
            assert_eq!(read(name), text);
        }
        let name = format!("empty{number}.csv");
        write(&name, "");
        run(&cluster, &format!("{command} {name}"));
        assert_eq!(read(&name).lines().count(), 6);
        write(&name, &read(&name).replace("bar0", "corrected"));
        assert_refused(&cluster, &format!("{command} {name}"), "has changed since");
    }
    let report = "infer net bar.png --out new.csv --report labels.csv";
    assert_refused(&cluster, report, "not an earlier output");

    for name in ["any.csv", "any.jsonl", "any.parquet"] {
        run(&cluster, &format!("infer net bar.png --top 3 --out {name}"));
        run(&cluster, &format!("results 0 {name}"));
    }
    // Without a record, only Parquet shows that dlc has written a table.
    std::fs::remove_dir_all(dir.path().join("cache/dlc/outputs")).unwrap();
    run(&cluster, "infer net bar.png --top 2 --out any.parquet");
    assert_refused(&cluster, "infer net bar.png --top 2 --out any.csv", "not an earlier output");
}

#[test]
fn results_refuses_a_running_job_and_says_that_a_cancelled_one_is_incomplete() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    draw_bars(&dir.path().join("bars"));
    cluster.upload_with_unreadable("n1", "bars/bar.png", 4);
    run(&cluster, "infer lenet bar.png");
    assert_refused(&cluster, "results 0 rows.csv", "wait 0");
    assert!(!dir.path().join("rows.csv").exists());
    run(&cluster, "cancel 0");
    assert_refused(&cluster, "results 0 rows.csv", "--partial");
    assert!(!dir.path().join("rows.csv").exists());
    let output = cluster.dlc("n1", &["--json", "results", "0", "rows.csv", "--partial"]);
    assert!(output.status == 0 && output.stderr.contains("is incomplete"), "{output:?}");
    assert_eq!(parse_lines(&output.stdout)[0]["complete"], false);
}

#[test]
fn python_reads_the_tables_and_computes_the_same_embeddings() {
    let python = test_support::Reference::Data.program("python");
    let dir = tempfile::tempdir().unwrap();
    test_support::write_examples("roses", 12, &dir.path().join("photos"));
    let cluster = Cluster::with_nodes(dir.path(), 1);
    let dlc = dlc_command(cluster.nodes["n1"].addr, dir.path(), &[]);
    let mut script = Command::new(python);
    script.arg(test_support::root().join("tests/reference/tables.py")).current_dir(dir.path());
    script.arg(dlc.get_program()).args(dlc.get_args());
    script.envs(dlc.get_envs().filter_map(|(name, value)| Some((name, value?))));
    assert!(script.status().unwrap().success());
}
