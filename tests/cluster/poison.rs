//! Images that crash a node. A faulty libjpeg stands in for a bug in a native decoder, so that
//! every JPEG file causes a crash.

use std::path::{Path, PathBuf};
use std::process::Command;

use image::{GrayImage, Luma};
use test_support::{Cluster, Process, TIMEOUT, executable, wait_until};

const INPUTS: usize = 40;
const POISONOUS: [usize; 2] = [13, 30];
/// The libjpeg functions that the node looks up, without their prefix `jpeg_`.
const LIBJPEG_FUNCTIONS: &str = "std_error CreateDecompress destroy_decompress mem_src read_header \
    start_decompress read_scanlines crop_scanline skip_scanlines has_multiple_scans \
    calc_output_dimensions";

/// Installs the programs in `dir/bin`, and in `dir/lib` a libjpeg whose functions dereference a null
/// pointer. Returns the path of `node`.
fn install_with_faulty_libjpeg(dir: &Path) -> PathBuf {
    for directory in ["bin", "lib"] {
        std::fs::create_dir(dir.join(directory)).unwrap();
    }
    let original = executable("node");
    for entry in std::fs::read_dir(original.parent().unwrap()).unwrap().flatten() {
        std::os::unix::fs::symlink(entry.path(), dir.join("bin").join(entry.file_name())).unwrap();
    }
    // The dynamic loader would follow a link before it looks for `../lib`.
    let node = dir.join("bin/node");
    std::fs::remove_file(&node).unwrap();
    assert!(Command::new("cp").arg(&original).arg(&node).status().unwrap().success());
    let define = |name| format!("void jpeg_{name}(void) {{ *(volatile int *)0 = 0; }}\n");
    let source: String = LIBJPEG_FUNCTIONS.split_whitespace().map(define).collect();
    std::fs::write(dir.join("faulty.c"), source).unwrap();
    let arguments = ["-shared", "-fPIC", "faulty.c", "-o", "lib/libjpeg.so.62"];
    assert!(Command::new("cc").current_dir(dir).args(arguments).status().unwrap().success());
    node
}

fn start(cluster: &mut Cluster, program: &Path) {
    let usual = cluster.node_command("n1", &["--join"]);
    let mut command = Command::new(program);
    command.current_dir(&cluster.dir).args(usual.get_args());
    command.envs(usual.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let process = Process::start(command, &cluster.dir.join("n1.log")).unwrap();
    cluster.nodes.insert("n1".into(), process);
}

fn has_died(cluster: &mut Cluster) -> bool {
    cluster.nodes.get_mut("n1").unwrap().child.try_wait().unwrap().is_some()
}

#[test]
fn poisonous_images_kill_a_single_node_once_and_get_error_rows() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for index in 0..INPUTS {
        let path = dir.join(format!("image{index}.png"));
        let pixel = |x, y| Luma([((x * index as u32 + y * y) % 256) as u8]);
        GrayImage::from_fn(28, 28, pixel).save(&path).unwrap();
        if POISONOUS.contains(&index) {
            std::fs::write(&path, b"\xff\xd8\xff\xe0").unwrap();
        }
    }
    // The first job has a sound libjpeg, and decodes in the node's own process.
    let mut cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "image.png", &INPUTS.to_string()]);
    cluster.ok("n1", &["infer", "lenet", "image.png", "5"]);
    cluster.wait_for_jobs("n1", TIMEOUT);
    cluster.kill("n1");

    let program = install_with_faulty_libjpeg(dir);
    start(&mut cluster, &program);
    cluster.wait_for_voters();
    // The node may die before it replies.
    cluster.dlc("n1", &["infer", "lenet", "image.png", "5"]);
    wait_until("an image kills the node", TIMEOUT, || has_died(&mut cluster));
    start(&mut cluster, &program);
    wait_until("the job ends", TIMEOUT, || {
        assert!(!has_died(&mut cluster), "the node has died again");
        cluster.dlc("n1", &["job_info"]).stdout.matches("COMPLETED").count() == 2
    });

    let [expected, found] = ["0.csv", "1.csv"].map(|file| {
        cluster.ok("n1", &["get", file, file]);
        std::fs::read_to_string(dir.join(file)).unwrap()
    });
    assert_eq!(found.lines().count(), 1 + INPUTS);
    for (index, (expected, found)) in expected.lines().zip(found.lines()).skip(1).enumerate() {
        if POISONOUS.contains(&index) {
            assert!(found.contains("crashes its decoder") && found.contains("SIGSEGV"), "{found}");
        } else {
            // The last digit of a confidence depends on the size of its batch.
            let file_and_label =
                |row: &str| Vec::from_iter(row.split(',').take(2).map(String::from));
            assert_eq!(file_and_label(found), file_and_label(expected));
        }
    }
}
