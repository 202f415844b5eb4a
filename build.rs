//! Lets the programs and tests find libtorch, ONNX Runtime and libjpeg at run time without
//! any variable set: writes their folders into the programs as their run path. Where these
//! are comes from the variables that `make libtorch` gives to cargo. In the archive of
//! `make dist`, the libraries are in `lib` beside the folder of the programs.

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
