//! Baselines: the time of plain file operations on this disk. [`clear`] removes their files.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use crate::time;

/// Returns the seconds to write and fsync four copies of `source` in parallel.
pub fn write_four_copies(dir: &Path, source: &Path) -> f64 {
    time(|| {
        std::thread::scope(|scope| {
            for number in 0..4 {
                scope.spawn(move || {
                    let to = dir.join(format!("limit-{number}"));
                    std::fs::copy(source, &to).expect("copy the file");
                    File::open(&to).and_then(|file| file.sync_all()).expect("sync to disk");
                });
            }
        });
    })
}

/// Returns the seconds to copy `source` from the page cache, without fsync, and to hash the copy.
pub fn copy_and_hash(dir: &Path, source: &Path) -> f64 {
    let to = dir.join("limit-7");
    time(|| {
        std::fs::copy(source, &to).expect("copy the file");
        let mut hasher = blake3::Hasher::new();
        let mut file = File::open(&to).expect("open the file");
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer).expect("read the file") {
                0 => break,
                count => hasher.update(&buffer[..count]),
            };
        }
        hasher.finalize();
    })
}

/// Like [`copy_and_hash`], for all files in `source_dir` sequentially.
pub fn copy_directory(dir: &Path, source_dir: &Path) -> f64 {
    let to = dir.join("limit-7");
    std::fs::create_dir_all(&to).expect("create the directory");
    time(|| {
        for entry in std::fs::read_dir(source_dir).expect("list the directory") {
            let entry = entry.expect("list the directory");
            let content = std::fs::read(entry.path()).expect("read the file");
            blake3::hash(&content);
            std::fs::write(to.join(entry.file_name()), content).expect("write the file");
        }
    })
}

/// Returns the time to write `count` files in each of `copies` directories in parallel, with one
/// `syncfs` at the end.
pub fn write_small_files(dir: &Path, count: usize, bytes: usize, copies: usize) -> Duration {
    let seconds = time(|| {
        std::thread::scope(|scope| {
            for number in 0..copies {
                scope.spawn(move || {
                    let target_dir = dir.join(format!("limit-{number}"));
                    std::fs::create_dir_all(&target_dir).expect("create the directory");
                    let content = vec![7; bytes];
                    for file in 0..count {
                        let mut file = File::create(target_dir.join(file.to_string()))
                            .expect("create the file");
                        file.write_all(&content).expect("write the file");
                    }
                });
            }
        });
        let opened = File::open(dir).expect("open the directory");
        rustix::fs::syncfs(&opened).expect("sync to disk");
    });
    Duration::from_secs_f64(seconds)
}

/// Removes what the other functions wrote into `dir`.
pub fn clear(dir: &Path) {
    for number in 0..8 {
        let path = dir.join(format!("limit-{number}"));
        let _ = std::fs::remove_file(&path);
        let _ = std::fs::remove_dir_all(&path);
    }
}
