//! Which processor this machine has, and what it can do with bfloat16.

use std::sync::OnceLock;

/// The lines of `/proc/cpuinfo` that name a processor and its instructions, on x86 and on Arm.
const DESCRIBING_KEYS: [&str; 4] = ["model name", "flags", "CPU part", "Features"];

/// Returns a text that is equal on machines with the same kind of processor.
pub fn describe() -> &'static str {
    static DESCRIPTION: OnceLock<String> = OnceLock::new();
    DESCRIPTION.get_or_init(|| {
        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        // Under emulation, the file describes another architecture than the program's.
        let mut lines = vec![std::env::consts::ARCH];
        for key in DESCRIBING_KEYS {
            lines.extend(cpuinfo.lines().find(|line| line.starts_with(key)));
        }
        lines.join("\n")
    })
}

/// How a processor computes in bfloat16, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bfloat16Support {
    /// The processor has none of the instructions below.
    None,
    /// The processor has AVX-512, with which OpenVINO emulates bfloat16 slowly.
    Emulated,
    /// The processor has vector instructions for bfloat16, which are not always faster.
    Vector,
    /// The processor has Intel's Advanced Matrix Extensions (AMX).
    Matrix,
}

impl Bfloat16Support {
    /// Asks the kernel, which hides the instructions that it has not enabled.
    pub fn of_this_machine() -> Bfloat16Support {
        static SUPPORT: OnceLock<Bfloat16Support> = OnceLock::new();
        *SUPPORT.get_or_init(|| {
            Bfloat16Support::parse(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
        })
    }

    fn parse(cpuinfo: &str) -> Bfloat16Support {
        let has = |flag| cpuinfo.split_whitespace().any(|word| word == flag);
        // A hypervisor may hide single flags, and the libraries need all earlier levels too.
        match ["avx512bw", "avx512_bf16", "amx_bf16"].map(has) {
            [true, true, true] => Bfloat16Support::Matrix,
            [true, true, false] => Bfloat16Support::Vector,
            [true, false, _] => Bfloat16Support::Emulated,
            // This is Arm's flag.
            _ if has("bf16") => Bfloat16Support::Vector,
            _ => Bfloat16Support::None,
        }
    }
}
