//! The Python libraries with which tests compare dlc.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::process::{executable, root};

/// A Python environment in the user's cache. The first test that needs it installs it.
#[derive(Clone, Copy, Debug)]
pub enum Reference {
    /// The libraries for tables and metrics, which the tests of the wheel use too.
    Data,
    /// torch, timm and transformers. They take gigabytes of disk space, so only nightly tests use
    /// them.
    Models,
    /// img2dataset, whose dependencies conflict with the others.
    Img2dataset,
}

impl Reference {
    /// Returns the path of the program `name` in this environment, which is installed if necessary.
    pub fn program(self, name: &str) -> PathBuf {
        let mut install = Command::new(root().join("tests/support/environment.sh"));
        install.arg(format!("{self:?}").to_lowercase()).stderr(Stdio::inherit());
        if let Reference::Models = self {
            install.env("DLC_BIN", executable("dlc").with_file_name(""));
        }
        let output = install.output().expect("the script starts");
        assert!(output.status.success(), "the environment {self:?} cannot be installed");
        PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end()).join("bin").join(name)
    }
}
