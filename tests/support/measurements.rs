//! Benchmark helpers: the data file of the report, parameters from the environment, statistics and
//! memory usage.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::str::FromStr;

use serde_json::Value;

use crate::root;

/// The variables that change what a benchmark measures, so that the report would not describe it.
const PARAMETERS: [&str; 7] = ["DURATION", "INPUTS", "LOAD", "NODES", "ROUNDS", "ROWS", "SLOWDOWN"];

/// Prints a figure, and stores it under `id` in `tests/bench/figures.json`, or in the file that
/// `FIGURES` names. Its description and its target are in `tests/bench/report/template.md`.
///
/// A trial, in which a parameter such as `ROUNDS` is set, is stored only if `FIGURES` is set too.
///
/// # Panics
///
/// Panics if `value` is not finite, or the file cannot be updated.
pub fn record(id: &str, value: f64, unit: &str) {
    assert!(value.is_finite(), "{id} is {value}");
    let value: f64 = format!("{value:.4e}").parse().expect("a number");
    let path = match env_text("FIGURES") {
        Some(path) => PathBuf::from(path),
        None if PARAMETERS.into_iter().any(|name| env_text(name).is_some()) => {
            return println!("{id:<48} {value} {unit} (a trial, not stored)");
        }
        None => root().join("tests/bench/figures.json"),
    };
    println!("{id:<48} {value} {unit}");
    let mut entries: BTreeMap<String, BTreeMap<String, Value>> = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
        bytes => serde_json::from_slice(&bytes.expect("read the data file")).expect("valid JSON"),
    };
    let entry = [
        ("value", Value::from(value)),
        ("unit", unit.into()),
        ("commit", commit().into()),
        ("machine", machine().into()),
        ("date", jiff::Timestamp::now().strftime("%F").to_string().into()),
    ];
    entries.insert(id.into(), entry.map(|(key, value)| (key.into(), value)).into());
    let text = serde_json::to_string_pretty(&entries).expect("serializable");
    std::fs::write(&path, text + "\n").expect("write the data file");
}

/// Records the median and the maximum of `values` as `ID.median` and `ID.max`.
pub fn record_spread(id: &str, values: &[f64], unit: &str) {
    record(&format!("{id}.median"), median(values.to_vec()), unit);
    record(&format!("{id}.max"), max(values), unit);
}

/// Returns the checked-out commit, with `-dirty` if any code differs from it.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").current_dir(root()).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
    };
    let Some(commit) = git(&["rev-parse", "--short=7", "HEAD"]) else {
        return "unknown".into();
    };
    let is_clean =
        git(&["diff", "--quiet", "HEAD", "--", ":!*.md", ":!tests/bench/figures.json"]).is_some();
    if is_clean { commit } else { commit + "-dirty" }
}

/// Describes the processor, as in "AMD EPYC, 2 cores, AVX2".
fn machine() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").expect("read /proc/cpuinfo");
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    let model = model.map_or("unknown processor", |(_, model)| model.trim());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let has_flag = |flag: &str| cpuinfo.split_whitespace().any(|word| word == flag);
    let extensions = [("avx512f", "AVX-512"), ("avx2", "AVX2")];
    let widest = extensions.iter().find(|(flag, _)| has_flag(flag));
    format!("{model}, {cores} cores, {}", widest.map_or("no AVX2", |(_, name)| name))
}

/// Parses the environment variable `name`, or returns `default` if it is unset or empty.
pub fn env_number<T: FromStr>(name: &str, default: T) -> T {
    let Some(text) = env_text(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name}: {text:?} is not a number"))
}

fn env_text(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns the median of a non-empty list: the upper middle value if its length is even.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns the largest of `values`, or minus infinity if there is none.
fn max(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NEG_INFINITY, f64::max)
}

/// Returns a field such as `VmRSS` from `/proc/PROCESS/status`, in KiB.
pub fn memory_kib(process: &str, field: &str) -> u64 {
    let path = format!("/proc/{process}/status");
    let status = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut lines = status.lines().filter_map(|text| text.split_once(':'));
    let value = lines.find(|(name, _)| *name == field);
    let value = value.and_then(|(_, value)| value.split_whitespace().next()?.parse().ok());
    value.unwrap_or_else(|| panic!("{path} has no line {field}"))
}
