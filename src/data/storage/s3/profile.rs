//! Reads the selected profile from `~/.aws/config` and `~/.aws/credentials`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use configparser::ini::Ini;

use super::config::{ConfigError, Variables};

const DEFAULT_PROFILE: &str = "default";

type Section = HashMap<String, Option<String>>;

/// The settings of one profile. An empty setting counts as absent.
pub(super) struct Profile {
    config: Section,
    credentials: Section,
    /// The section that the setting `services` names.
    services: Section,
}

impl Profile {
    /// Reads the profile that a variable names. A missing profile is an error, unless it is the
    /// default profile. `variable` looks up an environment variable.
    pub(super) fn read(variable: Variables) -> Result<Profile, ConfigError> {
        let selected = variable("AWS_DEFAULT_PROFILE").or_else(|| variable("AWS_PROFILE"));
        let name = selected.as_deref().unwrap_or(DEFAULT_PROFILE);
        let read = |variable_name, file| {
            let default = || Some(Path::new(&variable("HOME")?).join(".aws").join(file));
            let path = variable(variable_name).map(PathBuf::from).or_else(default);
            path.map_or(Ok(HashMap::new()), |path| read_sections(&path))
        };
        let mut sections = read("AWS_CONFIG_FILE", "config")?;
        let config = [sections.remove(name), sections.remove(&format!("profile {name}"))];
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "credentials")?.remove(name);
        if name != DEFAULT_PROFILE && config.iter().chain([&credentials]).all(Option::is_none) {
            return Err(ConfigError::UnknownProfile(name.into()));
        }
        let mut profile = Profile {
            config: config.into_iter().flatten().flatten().collect(),
            credentials: credentials.unwrap_or_default(),
            services: Section::new(),
        };
        if let Some(name) = profile.get("services") {
            let services = sections.remove(&format!("services {name}"));
            profile.services = services.ok_or(ConfigError::UnknownServices(name))?;
        }
        Ok(profile)
    }

    /// Returns a setting. The file of credentials takes precedence.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.get_from_credentials(name).or_else(|| setting(&self.config, name))
    }

    /// Returns a setting of `~/.aws/credentials`.
    pub(super) fn get_from_credentials(&self, name: &str) -> Option<String> {
        setting(&self.credentials, name)
    }

    /// Returns the endpoint of `service`, such as `s3`, or else the endpoint of all services.
    pub(super) fn endpoint(&self, service: &str) -> Option<String> {
        let nested = |section| {
            setting(section, service)?.lines().find_map(|line| {
                let (name, value) = line.split_once('=')?;
                (name.trim() == "endpoint_url").then(|| value.trim().to_string())
            })
        };
        // The last form comes from awscli-plugin-endpoint, which many providers document.
        nested(&self.services).or_else(|| self.get("endpoint_url")).or_else(|| nested(&self.config))
    }
}

fn setting(section: &Section, name: &str) -> Option<String> {
    Some(section.get(name)?.as_ref()?.trim().to_string()).filter(|value| !value.is_empty())
}

fn read_sections(path: &Path) -> Result<HashMap<String, Section>, ConfigError> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        // This also covers a service account that may not enter its home directory.
        Err(_) if !path.exists() => return Ok(HashMap::new()),
        Err(error) => return Err(ConfigError::Unreadable(path.into(), error.kind())),
    };
    let mut ini = Ini::new_cs();
    // A secret may contain `#` or `;`.
    ini.set_inline_comment_symbols(Some(&[]));
    // Indented lines are nested settings.
    ini.set_multiline(true);
    ini.read(text).map_err(|_| ConfigError::Malformed(path.into()))
}
