//! The user's settings for the Hugging Face Hub, from the same variables and files as in
//! `huggingface_hub`.

use std::path::PathBuf;
use std::time::Duration;

use configparser::ini::Ini;
use dlc_os::dirs::{self, expanded_variable};
use dlc_types::source::address::redact;

const ENDPOINT: &str = "https://huggingface.co";
const STALL_SECONDS_MIN: u64 = 30;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn home() -> Option<PathBuf> {
    let default = || Some(dirs::user_dir("XDG_CACHE_HOME", ".cache")?.join("huggingface"));
    expanded_variable("HF_HOME").or_else(default)
}

/// Returns the hub's URL, without a final slash.
pub(super) fn endpoint() -> String {
    variable("HF_ENDPOINT").as_deref().unwrap_or(ENDPOINT).trim_end_matches('/').into()
}

/// Returns the hub's URL for messages, without a mirror's user and password.
pub(super) fn redacted_endpoint() -> String {
    redact(&endpoint())
}

fn is_true(value: Option<String>) -> bool {
    ["1", "on", "yes", "true"].contains(&value.unwrap_or_default().to_lowercase().as_str())
}

pub(super) fn is_offline() -> bool {
    is_true(variable("HF_HUB_OFFLINE").or_else(|| variable("TRANSFORMERS_OFFLINE")))
}

/// Returns the token of `HF_PROFILE`, or else of a variable, or else the one that `hf auth login`
/// has saved.
pub(super) fn token() -> Option<String> {
    if is_true(variable("HF_HUB_DISABLE_IMPLICIT_TOKEN")) {
        return None;
    }
    let token = match variable("HF_PROFILE") {
        Some(profile) => read_token_of(&profile),
        None => variable("HF_TOKEN")
            .or_else(|| variable("HUGGING_FACE_HUB_TOKEN"))
            .or_else(|| std::fs::read_to_string(token_path()?).ok()),
    };
    Some(token?.trim().to_string()).filter(|token| !token.is_empty())
}

fn token_path() -> Option<PathBuf> {
    expanded_variable("HF_TOKEN_PATH").or_else(|| Some(home()?.join("token")))
}

fn read_token_of(profile: &str) -> Option<String> {
    let mut tokens = Ini::new_cs();
    tokens.load(token_path()?.with_file_name("stored_tokens")).ok()?;
    tokens.get(&format!("oauth-{profile}"), "hf_token")
}

/// Returns the directory into which transformers and timm download.
pub(super) fn library_cache() -> Option<PathBuf> {
    let chosen = ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"].into_iter().find_map(expanded_variable);
    chosen.or_else(|| Some(home()?.join("hub")))
}

/// Returns how long a request may go without data.
pub(super) fn stall_timeout() -> Duration {
    let seconds = variable("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|text| text.parse::<u32>().ok());
    Duration::from_secs(u64::from(seconds.unwrap_or(0)).max(STALL_SECONDS_MIN))
}
