//! Simulated cores: builds `cores.c`, preloads it, and reads how much work the cores have done.

use std::fs::File;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use test_support::root;

/// The cores of each machine.
pub const CORES: usize = 8;
/// Core-seconds that the model needs for one image, about as much as ResNet-50.
pub const INFERENCE_SECONDS: f64 = 0.170;
/// Core-seconds to decode one byte of a JPEG file: 55 ms for 4 MB.
pub const DECODING_SECONDS_PER_BYTE: f64 = 0.055 / 4e6;
/// The bandwidth of the simulated network file share, for all machines together.
pub const SHARE_GIGABITS: f64 = 10.0;
/// The name that marks a directory as being on the simulated network file share.
pub const SHARE: &str = "simulated-share";

/// The file in which readers queue for the share.
const SHARE_QUEUE: &str = "share-queue";
const LIBRARY: &str = "cores.so";
const JPEG: &str = "libjpeg.so.62";
const ONNX_RUNTIME: &str = "libonnxruntime.so";

/// Work in core-seconds of simulated time.
#[derive(Clone, Copy, Default)]
pub struct Work {
    pub inference: f64,
    pub decoding: f64,
}

impl Work {
    /// Returns the work that `count` JPEG files of this size need.
    pub fn for_photographs(count: usize, bytes: u64) -> Work {
        Work {
            inference: count as f64 * INFERENCE_SECONDS,
            decoding: count as f64 * bytes as f64 * DECODING_SECONDS_PER_BYTE,
        }
    }

    pub fn total(self) -> f64 {
        self.inference + self.decoding
    }

    pub fn since(self, earlier: Work) -> Work {
        Work {
            inference: self.inference - earlier.inference,
            decoding: self.decoding - earlier.decoding,
        }
    }
}

/// The cores of the machines 1 to `machines`.
pub struct Cores {
    /// The directory with the compiled `cores.c`, and one file for each machine.
    dir: TempDir,
    machines: usize,
    pub slowdown: f64,
}

impl Cores {
    /// Creates cores on which all work takes `slowdown` times as long as stated.
    pub fn new(machines: usize, slowdown: f64) -> Cores {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        // A model's runner process could not find libjpeg, so the copy of the library that replaces
        // ONNX Runtime does not link to libjpeg.
        for (name, dependency) in
            [(LIBRARY, Some(real_library("LIBJPEG", JPEG))), (ONNX_RUNTIME, None)]
        {
            let mut compiler = Command::new("cc");
            compiler.args(["-O1", "-Wall", "-shared", "-fPIC", "-o"]).arg(dir.path().join(name));
            compiler.arg(root().join("tests/bench/scale/cores.c"));
            compiler.args(["-lm", "-ldl", "-Wl,--no-as-needed"]).args(dependency);
            let status = compiler.status().expect("`cc` is installed");
            assert!(status.success(), "cannot compile cores.c");
        }
        symlink(LIBRARY, dir.path().join(JPEG)).expect("create the link");
        std::fs::write(dir.path().join(SHARE_QUEUE), 0f64.to_ne_bytes()).expect("write the file");
        let cores = Cores { dir, machines, slowdown };
        for machine in 1..=machines {
            std::fs::write(cores.file(machine), [0; size_of::<Work>()]).expect("write the file");
        }
        cores
    }

    fn file(&self, machine: usize) -> PathBuf {
        self.dir.path().join(format!("machine{machine}"))
    }

    /// Makes `command` run on the cores of `machine`.
    pub fn attach(&self, command: &mut Command, machine: usize) {
        // The real libjpeg is preloaded too, because no file is named after its soname.
        let preloaded = [self.dir.path().join(LIBRARY), real_library("LIBJPEG", JPEG)];
        command
            .env("LD_PRELOAD", std::env::join_paths(preloaded).expect("paths without colons"))
            .env("LD_LIBRARY_PATH", self.dir.path())
            .env("SCALE_ONNXRUNTIME", real_library("ONNXRUNTIME", ONNX_RUNTIME))
            .env("SCALE_MACHINE", self.file(machine))
            .env("SCALE_SHARE", format!("/{SHARE}/"))
            .env("SCALE_SHARE_QUEUE", self.dir.path().join(SHARE_QUEUE))
            .env("SCALE_SHARE_BYTE_SECONDS", (self.slowdown * 8e-9 / SHARE_GIGABITS).to_string())
            .env("SCALE_CORES", CORES.to_string())
            .env("SCALE_IMAGE_SECONDS", (self.slowdown * INFERENCE_SECONDS).to_string())
            .env("SCALE_BYTE_SECONDS", (self.slowdown * DECODING_SECONDS_PER_BYTE).to_string());
    }

    /// Returns the work that all machines have done so far.
    pub fn work(&self) -> Work {
        let mut work = Work::default();
        for machine in 1..=self.machines {
            let mut used = [[0; size_of::<f64>()]; 2];
            let file = File::open(self.file(machine)).expect("open the machine's file");
            file.read_exact_at(used.as_flattened_mut(), 0).expect("read the machine's file");
            work.inference += f64::from_ne_bytes(used[0]) / self.slowdown;
            work.decoding += f64::from_ne_bytes(used[1]) / self.slowdown;
        }
        work
    }
}

/// Returns the path of a library below the directory that cargo sets in `variable`.
fn real_library(variable: &str, name: &str) -> PathBuf {
    let prefix = std::env::var_os(variable);
    let prefix = prefix.unwrap_or_else(|| panic!("{variable} is not set: run this with `make`"));
    Path::new(&prefix).join("lib").join(name)
}
