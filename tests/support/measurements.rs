//! Benchmark helpers: parameters from the environment, statistics and memory usage.

use std::str::FromStr;

/// Parses the environment variable `name`, or returns `default` if it is unset or empty.
pub fn env_number<T: FromStr>(name: &str, default: T) -> T {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty());
    text.map_or(default, |text| parse(name, &text))
}

/// Like [`env_number`], for a comma-separated list.
pub fn env_numbers(name: &str, default: &[usize]) -> Vec<usize> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty());
    text.map_or(default.to_vec(), |text| text.split(',').map(|word| parse(name, word)).collect())
}

fn parse<T: FromStr>(name: &str, text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("{name}: {text:?} is not a number"))
}

/// Returns the word that reports whether a benchmark met its target.
pub fn verdict(is_met: bool) -> &'static str {
    if is_met { "met" } else { "MISSED" }
}

/// Returns the median of a non-empty list: the upper middle value if its length is even.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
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
