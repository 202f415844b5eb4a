//! Gives the executables their version, and the rpath by which they and the tests find libtorch,
//! ONNX Runtime, OpenVINO and libjpeg at run time without environment variables.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    // Other packages use this script for the rpath, and must not be compiled again after each commit.
    if env!("CARGO_PKG_NAME") == "dlc" {
        let commit = commit().unwrap_or_else(|| "unknown".into());
        println!("cargo:rustc-env=DLC_VERSION={} (commit {commit})", env!("CARGO_PKG_VERSION"));
    }
    if env::var_os("CARGO_CFG_UNIX").is_some() {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{}", rpath());
    }
}

/// Returns the abbreviated hash of the checked-out commit, or `None` outside a clone.
fn commit() -> Option<String> {
    // This file grows with each commit and checkout.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&reflog).exists() {
        println!("cargo:rerun-if-changed={reflog}");
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().into())
}

/// The library directories come from `.cargo/config.toml`, and need not exist yet.
/// `$ORIGIN/../lib` is where the `make dist` archive keeps them.
fn rpath() -> String {
    let mut path = String::from("$ORIGIN/../lib");
    let variables: [&[&str]; 4] =
        [&["LIBTORCH_LIB", "LIBTORCH"], &["ONNXRUNTIME"], &["LIBJPEG"], &["OPENVINO"]];
    for names in variables {
        for name in names {
            println!("cargo:rerun-if-env-changed={name}");
        }
        if let Some(prefix) = names.iter().find_map(env::var_os) {
            path += &format!(":{}", Path::new(&prefix).join("lib").display());
        }
    }
    path
}
