//! Lists the locations of the user's credentials, so that a sandbox can exclude them from
//! directories that it may otherwise read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::dirs::{expanded_variable, user_dir};

/// Environment variables that name a file with credentials.
const FILE_VARIABLES: [&str; 6] = [
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "DLC_CLUSTER_KEY",
    "GOOGLE_APPLICATION_CREDENTIALS",
];
const IN_HOME: [&str; 3] = [".aws", ".netrc", ".ssh"];
const HUGGING_FACE_FILES: [&str; 2] = ["token", "stored_tokens"];
/// The installed node's key, and the secrets that Docker and Kubernetes mount.
const IN_SYSTEM: [&str; 2] = ["/etc/dlc", "/run/secrets"];

static REGISTERED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Adds a secret file or directory to [`paths`], for credentials outside the usual locations.
pub fn register(path: &Path) {
    REGISTERED.lock().insert(path.into());
}

/// Returns the absolute paths of the registered files, and of the usual places of credentials. They
/// need not exist.
pub fn paths() -> Vec<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let mut paths = Vec::from_iter(REGISTERED.lock().iter().cloned());
    paths.extend(IN_SYSTEM.map(PathBuf::from));
    paths.extend(FILE_VARIABLES.into_iter().filter_map(variable));
    if let Some(home) = variable("HOME") {
        paths.extend(IN_HOME.map(|name| home.join(name)));
    }
    if let Some(configuration) = user_dir("XDG_CONFIG_HOME", ".config") {
        paths.push(configuration.join("dlc/cluster.key"));
    }
    paths.extend(expanded_variable("HF_TOKEN_PATH"));
    let usual_hub_home =
        user_dir("XDG_CACHE_HOME", ".cache").map(|cache| cache.join("huggingface"));
    for hub_home in [expanded_variable("HF_HOME"), usual_hub_home].into_iter().flatten() {
        paths.extend(HUGGING_FACE_FILES.map(|name| hub_home.join(name)));
    }
    paths.iter().flat_map(std::path::absolute).collect()
}
