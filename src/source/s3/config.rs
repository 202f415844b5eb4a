//! Reads the credentials, the region and the endpoint from the variables and files of the AWS tools.
//!
//! See "Standardized credential providers" in the AWS SDKs and Tools Reference Guide. Only static
//! and session credentials are supported. Without any, requests are unsigned.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use configparser::ini::Ini;
use rusty_s3::{Bucket, Credentials, UrlStyle};

use crate::error::ConfigError;

const DEFAULT_PROFILE: &str = "default";
const DEFAULT_REGION: &str = "us-east-1";
/// The settings by which a profile gets its credentials from a service.
const UNSUPPORTED_SETTINGS: [&str; 4] =
    ["role_arn", "sso_session", "sso_start_url", "credential_process"];

/// Looks up an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;
type Profile = HashMap<String, Option<String>>;

/// How this node reaches S3.
pub(super) struct Config {
    pub(super) credentials: Option<Credentials>,
    /// A PEM file that replaces the system's root certificates.
    pub(super) ca_bundle: Option<PathBuf>,
    region: String,
    /// `None` for AWS itself.
    endpoint: Option<String>,
}

impl Config {
    /// Reads the configuration. A variable takes precedence over the profile.
    pub(super) fn load(variables: Variables) -> Result<Config, ConfigError> {
        let variable = |name: &str| variables(name).filter(|value| !value.is_empty());
        let profile = read_profile(&variable)?;
        let setting = |name: &str| profile.get(name).cloned().flatten().filter(|it| !it.is_empty());
        let mut credentials = read_credentials(&variable)?;
        if credentials.is_none() {
            if let Some(name) = UNSUPPORTED_SETTINGS.into_iter().find(|it| setting(it).is_some()) {
                return Err(ConfigError::Unsupported(name));
            }
            credentials = read_credentials(&|name| setting(&name.to_lowercase()))?;
        }
        let first =
            |names: &[&str], name| names.iter().find_map(|it| variable(it)).or(setting(name));
        let region = first(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        let config = Config {
            credentials,
            ca_bundle: first(&["AWS_CA_BUNDLE"], "ca_bundle").map(PathBuf::from),
            region: region.unwrap_or_else(|| DEFAULT_REGION.into()),
            endpoint: first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url"),
        };
        config.bucket("bucket")?;
        Ok(config)
    }

    /// Locates a bucket. AWS prefers its name in the host, and other stores want it in the path.
    pub(super) fn bucket(&self, name: &str) -> Result<Bucket, ConfigError> {
        let is_label =
            name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        let style = match self.endpoint {
            None if is_label => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let aws = || format!("https://s3.{}.amazonaws.com", self.region);
        let endpoint = self.endpoint.clone().unwrap_or_else(aws).parse();
        let endpoint = endpoint.map_err(|_| ConfigError::InvalidEndpoint)?;
        let bucket = Bucket::new(endpoint, style, name.to_string(), self.region.clone());
        bucket.map_err(|_| ConfigError::InvalidEndpoint)
    }
}

fn read_credentials(value: Variables) -> Result<Option<Credentials>, ConfigError> {
    match (value("AWS_ACCESS_KEY_ID"), value("AWS_SECRET_ACCESS_KEY")) {
        (Some(key), Some(secret)) => Ok(Some(match value("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        })),
        (None, None) => Ok(None),
        _ => Err(ConfigError::Incomplete),
    }
}

/// Merges the selected profile of both files. The file of credentials takes precedence.
fn read_profile(variable: Variables) -> Result<Profile, ConfigError> {
    let selected = variable("AWS_PROFILE");
    let name = selected.as_deref().unwrap_or(DEFAULT_PROFILE);
    let read = |variable_name, file| {
        let default = || Some(Path::new(&variable("HOME")?).join(".aws").join(file));
        let path = variable(variable_name).map(PathBuf::from).or_else(default);
        path.map_or(Ok(HashMap::new()), |path| read_sections(&path))
    };
    let mut config = read("AWS_CONFIG_FILE", "config")?;
    let mut credentials = read("AWS_SHARED_CREDENTIALS_FILE", "credentials")?;
    let sections =
        [config.remove(name), config.remove(&format!("profile {name}")), credentials.remove(name)];
    if name != DEFAULT_PROFILE && sections.iter().all(Option::is_none) {
        return Err(ConfigError::UnknownProfile(name.into()));
    }
    Ok(sections.into_iter().flatten().flatten().collect())
}

fn read_sections(path: &Path) -> Result<HashMap<String, Profile>, ConfigError> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        // A service may be unable to enter its home.
        Err(_) if !path.exists() => return Ok(HashMap::new()),
        Err(error) => return Err(ConfigError::Unreadable(path.into(), error.kind())),
    };
    let mut ini = Ini::new_cs();
    // A secret may contain `#` or `;`.
    ini.set_inline_comment_symbols(Some(&[]));
    ini.read(text).map_err(|_| ConfigError::Malformed(path.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nregion = eu-west-1\n# a comment\n[profile lab]\n\
        endpoint_url = http://user:password@store:9000\n[profile admin]\nrole_arn = arn:x\n";
    const CREDENTIALS: &str = "[default]\naws_access_key_id=A\naws_secret_access_key=a#1;=\n\
        [lab]\naws_access_key_id = B\naws_secret_access_key = b\naws_session_token = t\n";

    /// Returns the secret, the token and the URL of a bucket that these variables lead to.
    fn resolve(bucket: &str, variables: &[(&str, &str)]) -> Result<String, ConfigError> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        let home = [("HOME", home.path().to_str().unwrap())];
        let find = |name: &str| variables.iter().chain(&home).find(|it| it.0 == name);
        let config = Config::load(&|name| find(name).map(|it| it.1.into()))?;
        let secrets = config.credentials.as_ref().map(|it| (it.secret(), it.token()));
        Ok(format!("{secrets:?} {}", config.bucket(bucket)?.base_url()))
    }

    #[test]
    fn variables_take_precedence_over_the_profile() {
        let aws = r#"Some(("a#1;=", None)) https://b.s3.eu-west-1.amazonaws.com/"#;
        assert_eq!(resolve("b", &[("AWS_ACCESS_KEY_ID", "")]).unwrap(), aws);
        let lab = r#"Some(("b", Some("t"))) http://store:9000/b/"#;
        assert_eq!(resolve("b", &[("AWS_PROFILE", "lab")]).unwrap(), lab);
        let variables = [
            ("AWS_PROFILE", "lab"),
            ("AWS_ACCESS_KEY_ID", "C"),
            ("AWS_SECRET_ACCESS_KEY", "c"),
            ("AWS_ENDPOINT_URL", "https://other"),
        ];
        assert_eq!(resolve("b", &variables).unwrap(), r#"Some(("c", None)) https://other/b/"#);
        let unsigned = "None https://s3.us-east-1.amazonaws.com/b.c/";
        assert_eq!(resolve("b.c", &[("HOME", "/nowhere")]).unwrap(), unsigned);
    }

    #[test]
    fn an_unusable_configuration_never_falls_back_to_unsigned_requests() {
        for (variable, value, expected) in [
            ("AWS_PROFILE", "lba", ConfigError::UnknownProfile("lba".into())),
            ("AWS_PROFILE", "admin", ConfigError::Unsupported("role_arn")),
            ("AWS_ACCESS_KEY_ID", "C", ConfigError::Incomplete),
            ("AWS_ENDPOINT_URL", "store:9000", ConfigError::InvalidEndpoint),
        ] {
            assert_eq!(resolve("b", &[(variable, value)]), Err(expected));
        }
    }
}
