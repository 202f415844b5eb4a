//! Chooses the credentials, the region and the endpoints from the variables and files of the AWS
//! tools, with the precedence of boto3. Sends no request.
//!
//! See "Standardized credential providers" and "Service-specific endpoints" in the AWS SDKs and
//! Tools Reference Guide.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use rusty_s3::{Bucket, Credentials, UrlStyle};
use ureq::Proxy;
use ureq::http::Uri;

use super::profile::Profile;
use super::roles::{Container, Role, WebIdentity};
use dlc_http_client::{HttpConfigError, Proxies};

const DEFAULT_REGION: &str = "us-east-1";
const DEFAULT_SESSION_NAME: &str = "dlc";
const INSTANCE_METADATA: &str = "http://169.254.169.254";
const ECS_AGENT: Ipv4Addr = Ipv4Addr::new(169, 254, 170, 2);
/// The addresses of the credential endpoints of ECS and of EKS Pod Identity.
const CONTAINER_AGENTS: [IpAddr; 3] = [
    IpAddr::V4(ECS_AGENT),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

pub(super) use dlc_http_client::Variables;

/// Where the credentials come from.
pub(super) enum Provider {
    Keys(Credentials),
    Role(Box<Role>),
    /// Requests are unsigned.
    Anonymous,
}

/// How this node reaches S3.
pub(super) struct Config {
    pub(super) provider: Provider,
    /// A PEM file that replaces the system's root certificates.
    pub(super) ca_bundle: Option<PathBuf>,
    proxies: Proxies,
    region: String,
    /// The URL of a custom S3 endpoint, or `None` for AWS itself.
    endpoint: Option<String>,
}

impl Config {
    /// Reads the configuration. An environment variable takes precedence over the AWS profile.
    pub(super) fn load(variables: Variables) -> Result<Config, ConfigError> {
        let variable = |name: &str| variables(name).filter(|value| !value.is_empty());
        let settings = Settings {
            variable: &variable,
            profile: Profile::read(&variable)?,
            proxies: Proxies::read(variables),
        };
        let config = Config {
            provider: settings.provider()?,
            ca_bundle: settings.get("AWS_CA_BUNDLE", "ca_bundle").map(PathBuf::from),
            region: settings.region(),
            endpoint: settings.endpoint("s3"),
            proxies: settings.proxies,
        };
        // Validate the endpoint and the proxy now, with a placeholder for the bucket's name.
        config.proxy(&config.bucket("bucket", None)?)?;
        Ok(config)
    }

    /// Locates a bucket. AWS prefers its name in the host, and other stores want it in the path.
    /// `region` replaces the configured region.
    pub(super) fn bucket(&self, name: &str, region: Option<&str>) -> Result<Bucket, ConfigError> {
        if name.ends_with("--x-s3") {
            return Err(ConfigError::DirectoryBucket);
        }
        let region = region.unwrap_or(&self.region);
        // Only a valid DNS label can be part of the host name.
        let is_label =
            name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        let style = match self.endpoint {
            None if is_label => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let endpoint = self.endpoint.clone().unwrap_or_else(|| aws_endpoint("s3", region));
        let endpoint = endpoint.parse().map_err(|_| ConfigError::InvalidEndpoint)?;
        let bucket = Bucket::new(endpoint, style, name.to_string(), region.to_string());
        bucket.map_err(|_| ConfigError::InvalidEndpoint)
    }

    /// Returns the proxy through which `bucket` is reached.
    pub(super) fn proxy(&self, bucket: &Bucket) -> Result<Option<Proxy>, ConfigError> {
        let url = bucket.base_url().as_str().parse().map_err(|_| ConfigError::InvalidEndpoint)?;
        Ok(self.proxies.select(&url)?)
    }
}

struct Settings<'a> {
    variable: Variables<'a>,
    profile: Profile,
    proxies: Proxies,
}

impl Settings<'_> {
    fn get(&self, variable: &str, setting: &str) -> Option<String> {
        (self.variable)(variable).or_else(|| self.profile.get(setting))
    }

    fn region(&self) -> String {
        let region = (self.variable)("AWS_REGION");
        region.or_else(|| self.get("AWS_DEFAULT_REGION", "region")).unwrap_or(DEFAULT_REGION.into())
    }

    /// Returns the custom endpoint of `service`, or `None` for AWS itself.
    fn endpoint(&self, service: &str) -> Option<String> {
        if is_true(
            self.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "ignore_configured_endpoint_urls"),
        ) {
            return None;
        }
        (self.variable)(&format!("AWS_ENDPOINT_URL_{}", service.to_uppercase()))
            .or_else(|| (self.variable)("AWS_ENDPOINT_URL"))
            .or_else(|| self.profile.endpoint(service))
    }

    /// Returns the first credential provider that is configured. If that provider fails, there is
    /// no fallback to later providers.
    fn provider(&self) -> Result<Provider, ConfigError> {
        let profile = &self.profile;
        if let Some(keys) = read_keys(self.variable)? {
            return Ok(Provider::Keys(keys));
        }
        if profile.get("role_arn").is_some() && profile.get("web_identity_token_file").is_none() {
            return Err(ConfigError::Unsupported("role_arn"));
        }
        if let Some(identity) = self.web_identity()? {
            return Ok(Provider::Role(Role::WebIdentity(identity).into()));
        }
        let mut single_sign_on = ["sso_session", "sso_start_url"].into_iter();
        if let Some(name) = single_sign_on.find(|name| profile.get(name).is_some()) {
            return Err(ConfigError::Unsupported(name));
        }
        if let Some(keys) = read_keys(&|name| profile.get_from_credentials(&name.to_lowercase()))? {
            return Ok(Provider::Keys(keys));
        }
        if profile.get("login_session").is_some() {
            return Err(ConfigError::Unsupported("login_session"));
        }
        if let Some(command) = profile.get("credential_process") {
            return Ok(Provider::Role(parse_command(&command)?.into()));
        }
        if let Some(keys) = read_keys(&|name| profile.get(&name.to_lowercase()))? {
            return Ok(Provider::Keys(keys));
        }
        if let Some(container) = self.container()? {
            return Ok(Provider::Role(Role::Container(container).into()));
        }
        Ok(self.instance()?.map_or(Provider::Anonymous, |role| Provider::Role(role.into())))
    }

    fn web_identity(&self) -> Result<Option<WebIdentity>, ConfigError> {
        let Some(token_file) = self.get("AWS_WEB_IDENTITY_TOKEN_FILE", "web_identity_token_file")
        else {
            return Ok(None);
        };
        let endpoint = self.endpoint("sts").unwrap_or_else(|| aws_endpoint("sts", &self.region()));
        let endpoint = parse_url(&endpoint, "AWS_ENDPOINT_URL_STS")?;
        let session_name = self.get("AWS_ROLE_SESSION_NAME", "role_session_name");
        Ok(Some(WebIdentity {
            token_file: token_file.into(),
            role_arn: self.get("AWS_ROLE_ARN", "role_arn").ok_or(ConfigError::NoRoleArn)?,
            session_name: session_name.unwrap_or(DEFAULT_SESSION_NAME.into()),
            proxy: self.proxies.select(&endpoint)?,
            endpoint,
        }))
    }

    fn container(&self) -> Result<Option<Container>, ConfigError> {
        const RELATIVE: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
        const FULL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        let url = match ((self.variable)(RELATIVE), (self.variable)(FULL)) {
            (Some(path), _) => parse_url(&format!("http://{ECS_AGENT}{path}"), RELATIVE)?,
            (None, Some(url)) => parse_url(&url, FULL)?,
            (None, None) => return Ok(None),
        };
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_agent = |ip: IpAddr| ip.is_loopback() || CONTAINER_AGENTS.contains(&ip);
        let is_local = host == "localhost" || host.parse().is_ok_and(is_agent);
        if !is_local && url.scheme_str() != Some("https") {
            return Err(ConfigError::InsecureContainerUrl);
        }
        Ok(Some(Container {
            url,
            token_file: (self.variable)("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
                .map(PathBuf::from),
            token: (self.variable)("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
        }))
    }

    fn instance(&self) -> Result<Option<Role>, ConfigError> {
        const ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
        if is_true((self.variable)("AWS_EC2_METADATA_DISABLED")) {
            return Ok(None);
        }
        let endpoint = self.get(ENDPOINT, "ec2_metadata_service_endpoint");
        let endpoint = parse_url(endpoint.as_deref().unwrap_or(INSTANCE_METADATA), ENDPOINT)?;
        Ok(Some(Role::Instance(endpoint)))
    }
}

/// The domains are those of botocore's `partitions.json`.
fn aws_endpoint(service: &str, region: &str) -> String {
    let domain = match region.split('-').next() {
        Some("cn") => "amazonaws.com.cn",
        Some("eusc") => "amazonaws.eu",
        _ => "amazonaws.com",
    };
    format!("https://{service}.{region}.{domain}")
}

fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn parse_url(text: &str, variable: &'static str) -> Result<Uri, ConfigError> {
    let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
    text.parse().ok().filter(is_http).ok_or(ConfigError::InvalidUrl(variable))
}

fn parse_command(command: &str) -> Result<Role, ConfigError> {
    let mut words = shlex::split(command).unwrap_or_default().into_iter();
    let program = words.next().ok_or(ConfigError::InvalidCommand)?;
    Ok(Role::Process { program, arguments: words.collect() })
}

fn read_keys(value: Variables) -> Result<Option<Credentials>, ConfigError> {
    match (value("AWS_ACCESS_KEY_ID"), value("AWS_SECRET_ACCESS_KEY")) {
        (Some(key), Some(secret)) => Ok(Some(match value("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        })),
        (None, None) => Ok(None),
        _ => Err(ConfigError::Incomplete),
    }
}

/// Why the AWS configuration is unusable. No message repeats a value that could be a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A file exists, but cannot be read.
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, io::ErrorKind),
    /// A file is not in the INI format.
    #[error("{0} is malformed: check it with the AWS command-line tool")]
    Malformed(PathBuf),
    /// The AWS configuration files lack the profile that `AWS_PROFILE` names.
    #[error("the AWS profile {0:?} does not exist: check AWS_PROFILE and AWS_DEFAULT_PROFILE")]
    UnknownProfile(String),
    /// The profile names a `services` section that does not exist.
    #[error("the AWS configuration has no section [services {0}]: check the profile's `services`")]
    UnknownServices(String),
    /// The bucket belongs to S3 Express One Zone, which lists keys in no order.
    #[error("a directory bucket of S3 Express is not supported: use a general purpose bucket")]
    DirectoryBucket,
    /// The profile gets its credentials by single sign-on, by `aws login`, or from another profile.
    #[error(
        "the AWS profile uses {0}, which is not supported: use another profile with \
         `credential_process = aws configure export-credentials --profile NAME`"
    )]
    Unsupported(&'static str),
    /// There is a web identity token, but no role to assume with it.
    #[error(
        "the AWS web identity token needs a role: set AWS_ROLE_ARN, or role_arn in the profile"
    )]
    NoRoleArn,
    /// `credential_process` cannot be split into words.
    #[error("credential_process in the AWS profile is not a command: check its quotes")]
    InvalidCommand,
    /// The URL in this environment variable, or in the equivalent profile setting, is invalid.
    #[error("{0}, or the setting that stands for it, does not give a valid HTTP or HTTPS URL")]
    InvalidUrl(&'static str),
    /// The token and the credentials would cross the network unencrypted.
    #[error(
        "AWS_CONTAINER_CREDENTIALS_FULL_URI must use HTTPS, a loopback address, or the address of \
         the ECS or EKS agent"
    )]
    InsecureContainerUrl,
    /// The proxy or the bundle of certificates is unusable.
    #[error(transparent)]
    Http(#[from] HttpConfigError),
    /// There is an access key without its secret, or the reverse.
    #[error("the AWS credentials need both an access key id and a secret access key")]
    Incomplete,
    /// The endpoint is not an HTTP URL, or the region cannot be part of a host name.
    #[error(
        "the S3 endpoint is invalid: set AWS_ENDPOINT_URL to a URL such as http://HOST:9000, or \
         check AWS_REGION"
    )]
    InvalidEndpoint,
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nregion = eu-west-1\n# a comment\n\
        [profile lab]\nendpoint_url = http://user:password@store:9000\ncredential_process = no\n\
        [profile admin]\nrole_arn = arn:x\n\
        [profile pod]\nrole_arn = arn:x\nweb_identity_token_file = /t\nservices = own\n\
        endpoint_url = http://all\n\
        [services own]\nsts =\n  endpoint_url = http://sts\ns3 =\n  endpoint_url = http://s3\n\
        [profile typo]\nservices = onw\n\
        [profile tool]\ncredential_process = '/my tool' -x\naws_access_key_id = D\n\
        [profile bare]\n";
    const CREDENTIALS: &str = "[default]\naws_access_key_id=A\naws_secret_access_key=a#1;=\n\
        [lab]\naws_access_key_id = B\naws_secret_access_key = b\naws_session_token = t\n";

    /// Returns the provider and the URL of a bucket that these variables lead to.
    fn resolve(bucket: &str, variables: &[(&str, &str)]) -> Result<String, ConfigError> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        let home = [("HOME", home.path().to_str().unwrap())];
        let find = |name: &str| variables.iter().chain(&home).find(|pair| pair.0 == name);
        let config = Config::load(&|name| find(name).map(|pair| pair.1.into()))?;
        let provider = match &config.provider {
            Provider::Keys(keys) => format!("{} {:?}", keys.secret(), keys.token()),
            Provider::Role(role) => role.to_string(),
            Provider::Anonymous => "unsigned".into(),
        };
        Ok(format!("{provider}, {}", config.bucket(bucket, None)?.base_url()))
    }

    #[test]
    fn variables_take_precedence_over_the_profile() {
        let aws = "a#1;= None, https://b.s3.eu-west-1.amazonaws.com/";
        assert_eq!(resolve("b", &[("AWS_ACCESS_KEY_ID", "")]).unwrap(), aws);
        let lab = r#"b Some("t"), http://store:9000/b/"#;
        assert_eq!(resolve("b", &[("AWS_PROFILE", "lab")]).unwrap(), lab);
        let variables = [
            ("AWS_PROFILE", "pod"),
            ("AWS_ACCESS_KEY_ID", "C"),
            ("AWS_SECRET_ACCESS_KEY", "c"),
            ("AWS_ENDPOINT_URL", "https://other"),
        ];
        assert_eq!(resolve("b", &variables).unwrap(), "c None, https://other/b/");
        let nothing = [("HOME", "/nowhere"), ("AWS_EC2_METADATA_DISABLED", "True")];
        let unsigned = "unsigned, https://s3.us-east-1.amazonaws.com/b.c/";
        assert_eq!(resolve("b.c", &nothing).unwrap(), unsigned);
    }

    #[test]
    fn each_service_has_its_own_endpoint() {
        let pod = ("AWS_PROFILE", "pod");
        assert_eq!(resolve("b", &[pod]).unwrap(), "STS at http://sts, http://s3/b/");
        let variables =
            [pod, ("AWS_ENDPOINT_URL", "http://x"), ("AWS_ENDPOINT_URL_STS", "http://y")];
        assert_eq!(resolve("b", &variables).unwrap(), "STS at http://y, http://x/b/");
    }

    #[test]
    fn roles_are_tried_in_the_order_of_boto3() {
        let mut variables = Vec::new();
        for (variable, value, expected) in [
            ("AWS_PROFILE", "bare", "the instance metadata service at http://169.254.169.254,"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://[::1]:1/x", "at http://[::1]:1,"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/x", "at http://169.254.170.2,"),
            ("AWS_PROFILE", "tool", "the credential_process /my tool,"),
            ("AWS_ROLE_ARN", "arn:x", "the credential_process /my tool,"),
            ("AWS_PROFILE", "default", "a#1;= None,"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "/t", "STS at https://sts.eu-west-1.amazonaws.com,"),
        ] {
            variables.insert(0, (variable, value));
            let resolved = resolve("b", &variables).unwrap();
            assert!(resolved.contains(expected), "{variable}: {resolved}");
        }
    }

    #[test]
    fn an_unusable_configuration_never_falls_back_to_unsigned_requests() {
        let container = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        for (variable, value, expected) in [
            ("AWS_PROFILE", "lba", ConfigError::UnknownProfile("lba".into())),
            ("AWS_PROFILE", "typo", ConfigError::UnknownServices("onw".into())),
            ("AWS_PROFILE", "admin", ConfigError::Unsupported("role_arn")),
            ("AWS_ACCESS_KEY_ID", "C", ConfigError::Incomplete),
            ("AWS_ENDPOINT_URL", "store:9000", ConfigError::InvalidEndpoint),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "/t", ConfigError::NoRoleArn),
            (container, "http://elsewhere/x", ConfigError::InsecureContainerUrl),
        ] {
            assert_eq!(resolve("b", &[(variable, value), ("AWS_PROFILE", "bare")]), Err(expected));
        }
    }
}
