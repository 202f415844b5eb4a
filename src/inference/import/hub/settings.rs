//! The user's settings for the Hugging Face Hub, from the same variables and files as in
//! `huggingface_hub`.

use std::path::PathBuf;
use std::time::Duration;

use dlc_os::dirs;
use dlc_types::source::address::redact;

const ENDPOINT: &str = "https://huggingface.co";
const STALL_SECONDS_MIN: u64 = 30;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn home() -> Option<PathBuf> {
    let default = || Some(dirs::user_dir("XDG_CACHE_HOME", ".cache")?.join("huggingface"));
    variable("HF_HOME").map(PathBuf::from).or_else(default)
}

/// Returns the hub's URL, without a final slash.
pub(super) fn endpoint() -> String {
    variable("HF_ENDPOINT").as_deref().unwrap_or(ENDPOINT).trim_end_matches('/').into()
}

/// Returns the hub's URL for messages, without a mirror's user and password.
pub(super) fn redacted_endpoint() -> String {
    redact(&endpoint())
}

pub(super) fn is_offline() -> bool {
    let value = variable("HF_HUB_OFFLINE").unwrap_or_default().to_lowercase();
    ["1", "on", "yes", "true"].contains(&value.as_str())
}

/// Returns `HF_TOKEN`, or else the token that `hf auth login` has saved.
pub(super) fn token() -> Option<String> {
    let token = variable("HF_TOKEN").or_else(read_saved_token)?;
    Some(token.trim().to_string()).filter(|token| !token.is_empty())
}

fn read_saved_token() -> Option<String> {
    let path = match variable("HF_TOKEN_PATH") {
        Some(path) => PathBuf::from(path),
        None => home()?.join("token"),
    };
    std::fs::read_to_string(path).ok()
}

/// Returns the directory into which transformers and timm download.
pub(super) fn library_cache() -> Option<PathBuf> {
    variable("HF_HUB_CACHE").map(PathBuf::from).or_else(|| Some(home()?.join("hub")))
}

/// Returns how long a request may go without data.
pub(super) fn stall_timeout() -> Duration {
    let seconds = variable("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|text| text.parse::<u32>().ok());
    Duration::from_secs(u64::from(seconds.unwrap_or(0)).max(STALL_SECONDS_MIN))
}
