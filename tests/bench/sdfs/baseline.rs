//! Baselines: the time of plain file operations on this disk. [`clear`] removes their files.

use std::fs::File;
use std::io::Read;
use std::path::Path;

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

/// Removes what the other functions wrote into `dir`.
pub fn clear(dir: &Path) {
    for number in 0..8 {
        let path = dir.join(format!("limit-{number}"));
        let _ = std::fs::remove_file(&path);
    }
}
