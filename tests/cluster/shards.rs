//! Jobs over globs, tar shards, Parquet files and lists.

use std::collections::BTreeMap;
use std::fs;
use std::io::Cursor;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use image::{ImageFormat, Rgb, RgbImage};
use parquet::data_type::{ByteArrayType, Int64Type};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::Value;
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, Output, Process};

use crate::standalone::{dlc, text};

const SHARDS: usize = 4;
pub const SHARD_IMAGES: usize = 30;

/// Returns a gray PNG of brightness `number`, so that the model's output identifies the image.
pub fn png(number: usize) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    let image = RgbImage::from_pixel(4, 4, Rgb([number as u8; 3]));
    image.write_to(&mut file, ImageFormat::Png).unwrap();
    file.into_inner()
}

fn numbers(shard: usize) -> std::ops::Range<usize> {
    shard * SHARD_IMAGES..(shard + 1) * SHARD_IMAGES
}

pub fn tar_shard(shard: usize) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for number in numbers(shard) {
        for (extension, content) in [("png", png(number)), ("id", number.to_string().into())] {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            builder
                .append_data(&mut header, format!("{number}.{extension}"), &content[..])
                .unwrap();
        }
    }
    builder.into_inner().unwrap()
}

pub fn parquet_shard(shard: usize) -> Vec<u8> {
    let schema = parse_message_type("message m { required binary jpg; required int64 id; }");
    let mut writer =
        SerializedFileWriter::new(Vec::new(), schema.unwrap().into(), Default::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let images = Vec::from_iter(numbers(shard).map(|number| png(number).into()));
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<ByteArrayType>().write_batch(&images, None, None).unwrap();
    column.close().unwrap();
    let ids = Vec::from_iter(numbers(shard).map(|number| number as i64));
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<Int64Type>().write_batch(&ids, None, None).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.into_inner().unwrap()
}

/// Writes `net.onnx`, and all images into `photos`.
pub fn write_model_and_photos(dir: &Path) {
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    for number in 0..SHARDS * SHARD_IMAGES {
        fs::write(dir.join(format!("photos/{number}.png")), png(number)).unwrap();
    }
}

/// Returns the command line of a job whose rows go to standard output.
pub fn infer<'a>(dataset: &'a str, options: &[&'a str]) -> Vec<&'a str> {
    [&["--json", "infer", "net.onnx", dataset, "--task", "raw", "--out", "-"], options].concat()
}

/// Asserts that a command exited with `status`, and returns its rows, keyed by file.
pub fn rows(output: Output, status: i32) -> BTreeMap<String, Value> {
    assert_eq!(output.status, status, "{}", output.stderr);
    let parse = |line| serde_json::from_str::<Value>(line).unwrap();
    let rows = output.stdout.lines().map(parse).filter(|row| row["file"].is_string());
    rows.map(|row| (row["file"].as_str().unwrap().into(), row)).collect()
}

/// Returns the brightness of a row's image, rounded because the last bits vary with the batch size.
fn brightness(row: &Value) -> i64 {
    (row["columns"][0].as_f64().unwrap() * 200.0).round() as i64
}

#[test]
fn shards_in_a_bucket_give_the_rows_of_their_images() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(store) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    write_model_and_photos(dir);
    for shard in 0..SHARDS {
        store.put(&format!("set/{shard}.tar"), &tar_shard(shard));
        store.put(&format!("set/{shard}.parquet"), &parquet_shard(shard));
    }
    store.put("set/cut.tar", &tar_shard(0)[..3_000]);
    store.put("set/cut.parquet", &parquet_shard(0)[..1_000]);
    let bucket = format!("s3://{BUCKET}/set");
    let mut cluster = Cluster::without_models(dir);
    for name in ["n1", "n2", "n3"] {
        let options = ["--join", "--share", &bucket, "--share", "photos"];
        let mut command = cluster.node_command(name, &options);
        minio::configure(command.current_dir(dir), store.addr, SECRET_KEY);
        let node = Process::start(command, &dir.join(format!("{name}.log"))).unwrap();
        cluster.nodes.insert(name.into(), node);
    }
    cluster.wait_for_members(3);
    let run =
        |dataset: &str, options, status| rows(cluster.dlc("n1", &infer(dataset, options)), status);

    let expected = run("./photos", &[], 0);
    assert_ne!(brightness(&expected["1.png"]), brightness(&expected["2.png"]));
    assert_eq!(run("photos/1?.png", &[], 0).len(), 10);
    let members = run(&format!("{bucket}/*.tar"), &["--keep", "id"], 3);
    let records = run(&format!("{bucket}/*.parquet"), &["--keep", "id"], 3);
    for number in 0..SHARDS * SHARD_IMAGES {
        let shard = number / SHARD_IMAGES;
        let member = &members[&format!("{shard}.tar/{number}.png")];
        let record = &records[&format!("{shard}.parquet#{}", number % SHARD_IMAGES)];
        assert_eq!((&member["id"], &record["id"]), (&number.to_string().into(), &number.into()));
        let expected = brightness(&expected[&format!("{number}.png")]);
        assert_eq!((brightness(member), brightness(record)), (expected, expected));
    }
    assert!(members["cut.tar"]["error"].as_str().unwrap().contains("truncated"));
    assert!(members["cut.tar/0.png"]["error"].is_null());
    assert!(records["cut.parquet"]["error"].as_str().unwrap().contains("damaged"));

    let refusal = cluster.refused("n1", &infer(&bucket, &[]));
    assert!(refusal.contains("end the dataset with a glob"), "{refusal}");
    let first = run(&format!("{bucket}/*.tar"), &["--limit", "31"], 0);
    assert_eq!((first.len(), first.keys().last().unwrap().as_str()), (31, "1.tar/30.png"));
    store.put("set/spark.parquet/day=1/0.parquet", &parquet_shard(0));
    store.put("set/spark.parquet/_temporary/0.parquet", &parquet_shard(0));
    assert_eq!(run(&format!("{bucket}/spark.parquet/"), &["--keep", "id"], 0).len(), SHARD_IMAGES);
    store.put("set/spark.parquet/_delta_log/0.json", b"{}");
    let refusal = cluster.refused("n1", &infer(&format!("{bucket}/spark.parquet/day=1"), &[]));
    assert!(refusal.contains("a Delta table"), "{refusal}");
    let refusal = cluster.refused("n1", &infer(&format!("{bucket}/0.parquet"), &["--keep", "x"]));
    assert!(refusal.contains("no column `x`, only `jpg`, `id`"), "{refusal}");
}

#[test]
fn a_list_that_is_uploaded_grants_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    fs::write(dir.join("secret.png"), png(0)).unwrap();
    std::os::unix::fs::symlink(dir.join("secret.png"), dir.join("photos/link.png")).unwrap();
    let list = "id,path\n1,photos/1.png\n2,photos/../secret.png\n3,photos/link.png\n\
                4,http://127.0.0.1:1/a.png\n";
    fs::write(dir.join("list.csv"), list).unwrap();
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join", "--share", dir.join("photos").to_str().unwrap()]).unwrap();
    cluster.wait_for_members(1);

    let rows = rows(cluster.dlc("n1", &infer("list.csv", &["--keep", "id"])), 3);
    let error = |file: &str| rows[file]["error"].as_str().unwrap_or_default();
    assert_eq!((error("photos/1.png"), &rows["photos/link.png"]["id"]), ("", &"3".into()));
    assert!(error("photos/../secret.png").contains("not shared"), "{rows:?}");
    assert!(error("photos/link.png").contains("leaves the shared"), "{rows:?}");
    assert!(error("http://127.0.0.1:1/a.png").contains("not shared"), "{rows:?}");
}

#[test]
fn a_private_node_reads_the_files_of_a_list_wherever_they_are() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    fs::create_dir(home.join("lists [new]")).unwrap();
    fs::write(home.join("lists [new]/a[1].txt"), "../photos/1.png\n../photos/2.png\n").unwrap();
    let run = |dataset| {
        let output = dlc(home, &infer(dataset, &[])).output().unwrap();
        let status = output.status.code().unwrap();
        Output { status, stdout: text(&output.stdout), stderr: text(&output.stderr) }
    };
    fs::write(home.join("missing.txt"), "a.png\nb.png\n").unwrap();
    let started = Instant::now();
    assert_eq!(rows(run("missing.txt"), 3).len(), 2);
    assert!(started.elapsed() < Duration::from_secs(40), "a cluster would retry for 45 s");
    // The client and the node both look into the Parquet files, each in a sandbox of its own.
    fs::create_dir(home.join("set")).unwrap();
    fs::write(home.join("set/0.parquet"), parquet_shard(0)).unwrap();
    fs::write(home.join("set/preview.png"), png(0)).unwrap();
    assert_eq!(rows(run("set"), 0).len(), SHARD_IMAGES);
    let advice = run("pho*").stderr;
    assert!(advice.contains("end the glob with a slash"), "{advice}");
    let rows = rows(run("lists [new]/a[1].txt"), 0);
    assert_eq!(Vec::from_iter(rows.keys()), ["../photos/1.png", "../photos/2.png"]);
    let output = run("photos/*.jpg");
    assert!(output.stderr.contains("no file matches photos/*.jpg"), "{output:?}");
}
