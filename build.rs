//! Sets the rpath of executables and tests, so that they find libtorch, ONNX Runtime and libjpeg at
//! run time without environment variables.
//!
//! The library directories come from the variables that `make libtorch` configures for cargo.
//! `$ORIGIN/../lib` is where the `make dist` archive keeps them.

use std::env;
use std::path::Path;

fn main() {
    if env::var_os("CARGO_CFG_UNIX").is_none() {
        return;
    }
    let mut path = String::from("$ORIGIN/../lib");
    for names in
        [["LIBTORCH_LIB", "LIBTORCH"], ["ONNXRUNTIME", "ONNXRUNTIME"], ["LIBJPEG", "LIBJPEG"]]
    {
        for name in names {
            println!("cargo:rerun-if-env-changed={name}");
        }
        if let Some(prefix) = names.into_iter().find_map(env::var_os) {
            path += &format!(":{}", Path::new(&prefix).join("lib").display());
        }
    }
    println!("cargo:rustc-link-arg=-Wl,-rpath,{path}");
}
