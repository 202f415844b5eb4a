//! Command-line arguments of `node` and `introducer`, and the location of the cluster key file.
//!
//! An invalid argument makes the process exit with status 2 before it opens anything. Intervals and
//! limits that must match on all nodes are constants in their modules, not arguments.

mod endpoints;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use dlc_endpoint::Server;
use dlc_model::backend::Device;
use dlc_os::dirs::user_dir;
use dlc_storage::{ShareError, Shares, Writable};
use dlc_transport::host_name;
use dlc_transport::secure::{KeyError, Keyring, TokenScope};
use dlc_types::NodeId;

use self::endpoints::EndpointArguments;
pub use self::endpoints::EndpointError;

/// Maximum number of nodes that can run under the default name in one working directory.
const NODES_PER_HOST_MAX: u32 = 999;
/// Maximum value of `--scrub`, in hours.
const HOURS_MAX: f64 = 1e5;

/// An invalid value of an option. clap puts the option and the value before the message.
#[derive(Debug, thiserror::Error)]
pub enum ArgumentError {
    /// The value is not of the form `HOST:PORT`.
    #[error("expected HOST:PORT, such as 127.0.0.1:6000")]
    HostPort,
    /// The value is malformed, or the DNS lookup failed.
    #[error("{0}: expected HOST:PORT, such as 127.0.0.1:6000")]
    Lookup(io::Error),
    /// The DNS lookup returned no address.
    #[error("the host resolves to no address: check HOST:PORT")]
    NoAddress,
    /// The value is not a number of threads.
    #[error("expected a positive integer")]
    ThreadCount,
    /// The value is not a number of hours within the limit.
    #[error("expected 0 to {HOURS_MAX} hours")]
    Hours,
}

/// Where a node's name comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameSource {
    /// The name was given with `--name`, so the node does not rename itself if the name is taken.
    Argument,
    /// The host name, which is only a default.
    HostName,
}

/// Command-line arguments of `node`.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "node",
    about = "Runs a cluster node. Commands are read from standard input; `help` lists them.",
    args_override_self = true
)]
pub struct NodeArguments {
    /// Node name: 1 to 63 characters from A-Z a-z 0-9 . _ -
    /// [default: the host name, with the suffix -2, -3, … if it is taken]
    #[arg(long, value_parser = |text: &str| NodeId::new(text), env = "DLC_NAME")]
    pub(crate) name: Option<NodeId>,
    /// TCP and UDP port to listen on, on all interfaces unless HOST is 127.0.0.1; port 0 picks a
    /// free port [default: 0.0.0.0:0, or 127.0.0.1:0 if the introducer has a loopback address]
    #[arg(long, value_name = "HOST:PORT", value_parser = address, env = "DLC_LISTEN")]
    pub(crate) listen: Option<SocketAddr>,
    /// Address to advertise to other nodes, if this node is behind NAT or in a container
    #[arg(long, value_name = "HOST:PORT", env = "DLC_ADVERTISE")]
    pub(crate) advertise: Option<HostPort>,
    /// Comma-separated introducers; only the first can bootstrap a new cluster
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:6000", value_delimiter = ',')]
    #[arg(env = "DLC_INTRODUCER")]
    pub introducer: Vec<HostPort>,
    /// Also run an introducer at this address. The node then bootstraps a cluster only if all its
    /// introducers report that there is none
    #[arg(long, value_name = "HOST:PORT", value_parser = address, env = "DLC_HOST_INTRODUCER")]
    pub host_introducer: Option<SocketAddr>,
    /// Directory for this node's replicas, log and identity [default: run/NAME]
    #[arg(long, value_name = "DIR", env = "DLC_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Join the cluster at startup instead of waiting for `join`, and exit after `leave`
    #[arg(long, env = "DLC_JOIN", value_parser = BoolishValueParser::new())]
    pub join: bool,
    /// Only compute: never vote or hold replicas, so that this machine may vanish at any time
    #[arg(long, env = "DLC_WORKER", value_parser = BoolishValueParser::new())]
    pub(crate) worker: bool,
    /// Resume a `join` after the node has restarted itself under a new name
    #[arg(long, hide = true)]
    pub resume_join: bool,
    /// Do not repeat the start-up text, because the node has restarted itself after `leave`
    #[arg(long, hide = true)]
    pub after_leave: bool,
    /// Number of inference threads, capped at the number of cores [default: all cores, if memory
    /// allows]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = threads)]
    #[arg(env = "DLC_THREADS")]
    pub(crate) threads: Option<usize>,
    /// Compute at nice 19, so that other programs on this machine come first
    #[arg(long, env = "DLC_LOW_PRIORITY", value_parser = BoolishValueParser::new())]
    pub(crate) low_priority: bool,
    /// Device for inference: cpu, cuda (all visible GPUs), cuda:N, webgpu, or auto (cuda if it
    /// works)
    #[arg(long, default_value = "auto", env = "DLC_DEVICE")]
    pub device: Device,
    /// Directory of the models that `train` publishes, each a NAME.toml and its weights. If there
    /// is no `models` here, that of the archive or the clone is used
    #[arg(long, value_name = "DIR", default_value = "models", env = "DLC_MODELS")]
    pub models: PathBuf,
    /// Address of the dashboard, or `off` [default: 127.0.0.1:6080 or the next free port]
    #[arg(long, value_name = "HOST:PORT", env = "DLC_HTTP")]
    pub http: Option<HttpOption>,
    /// Directory or s3://BUCKET/PREFIX whose images may be read in place, or the start of the
    /// http(s) URLs that lists may name. 'https://*' and 'http://*' allow all public addresses. A
    /// directory must have the same path on all machines that share it. May be repeated [env:
    /// DLC_SHARE, comma-separated]
    #[arg(long, value_name = "DIR|S3|URL")]
    pub(crate) share: Vec<PathBuf>,
    /// Directory or s3://BUCKET/PREFIX below which jobs may write Parquet parts. May be repeated
    /// [env: DLC_WRITABLE, comma-separated]
    #[arg(long, value_name = "DIR|S3")]
    pub(crate) writable: Vec<PathBuf>,
    #[command(flatten)]
    endpoints: EndpointArguments,
    /// Scrub period: every local replica is verified once in this many hours; 0 disables scrubbing
    #[arg(long, value_name = "HOURS", default_value_t = 24.0, value_parser = hours)]
    #[arg(env = "DLC_SCRUB")]
    pub(crate) scrub: f64,
    /// Duty cycle, in percent, of each repair thread while this node runs inference
    #[arg(long, value_name = "PERCENT", default_value_t = 5, env = "DLC_REPAIR_SHARE")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) repair_share: u32,
    /// Exit at the end of standard input and remove the data directory. `dlc` starts such a node
    /// to run a single command
    #[arg(long, hide = true)]
    pub temporary: bool,
    /// Location of the cluster key file.
    #[command(flatten)]
    pub key: KeyArgument,
}

impl NodeArguments {
    /// The value of `--name`, or the host name.
    pub fn node_name(&self) -> NodeId {
        self.name.clone().unwrap_or_else(host_name)
    }

    /// Where [`NodeArguments::node_name`] comes from.
    pub(crate) fn name_source(&self) -> NameSource {
        if self.name.is_some() { NameSource::Argument } else { NameSource::HostName }
    }

    /// The value of `--data-dir`, or `run/NAME`.
    pub fn data_directory(&self) -> PathBuf {
        match &self.data_dir {
            Some(directory) => directory.clone(),
            None => Path::new("run").join(self.node_name().as_str()),
        }
    }

    /// The names and data directories that the node may use, in order of preference. There are
    /// several only if neither was given: `run/HOST`, `run/HOST-2`, `run/HOST-3` and so on.
    pub(crate) fn candidates(&self) -> Vec<(NodeId, PathBuf)> {
        let first = self.node_name();
        let mut candidates = vec![(first.clone(), self.data_directory())];
        if self.name.is_none() && self.data_dir.is_none() {
            let names = (2..=NODES_PER_HOST_MAX).map(|number| format!("{first}-{number}"));
            for name in names.filter_map(|name| NodeId::new(&name).ok()) {
                let path = Path::new("run").join(name.as_str());
                candidates.push((name, path));
            }
        }
        candidates
    }

    /// The level at which the node logs its start.
    pub(crate) fn start_log_level(&self) -> log::Level {
        if self.after_leave { log::Level::Debug } else { log::Level::Info }
    }

    /// Whether the node joins without waiting for the `join` command.
    pub(crate) fn joins_at_start(&self) -> bool {
        self.join || self.resume_join
    }

    /// Whether the node uses the default key file and all its introducers are on this machine. An
    /// introducer then creates that file if it is missing.
    pub fn shares_key_with_introducer(&self) -> bool {
        self.key.cluster_key.is_none() && self.introducer.iter().all(HostPort::is_loopback)
    }

    /// The files that the node writes its HTTP tokens to.
    pub(crate) fn token_files(&self) -> Vec<(TokenScope, PathBuf)> {
        let api = self.data_directory().join("token");
        let metrics = self.data_directory().join("metrics-token");
        vec![(TokenScope::Api, api), (TokenScope::Metrics, metrics)]
    }

    /// Returns the locations that the node may read and write, from `--share` and `--writable`, or
    /// else from `DLC_SHARE` and `DLC_WRITABLE`, and the servers that it may call. Waits up to a
    /// second for directories that hang.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint or a path is invalid, or a path contains a key file or the data
    /// directory. The temporary node that `dlc` starts for one command may expose both, because
    /// only that command has its key.
    pub fn grants(&self, keyring: &Keyring) -> Result<Grants, GrantError> {
        let shares = paths_or_variable(&self.share, "DLC_SHARE");
        let writable = paths_or_variable(&self.writable, "DLC_WRITABLE");
        let mut private = vec![keyring.path().into(), self.data_directory()];
        for file in self.endpoints.key_files() {
            // The console may export an untrusted model, whose sandbox must not read the key.
            dlc_os::secrets::register(&file);
            private.push(file);
        }
        let private = if self.temporary { &[][..] } else { &private[..] };
        let shares = if !self.temporary {
            Shares::new(&shares, private)?
        } else if self.listen.is_some_and(|address| address.ip().is_loopback()) {
            // No other machine can join this temporary node and retry a failed read.
            Shares::of_private_node(&shares)?.alone()
        } else {
            // The nodes of a Slurm step listen on the network, and may have different files.
            Shares::of_private_node(&shares)?
        };
        let writable = Writable::new(&writable, private).map_err(GrantError::Writable)?;
        Ok(Grants { shares, writable, servers: self.endpoints.servers()? })
    }

    /// The address to listen on.
    ///
    /// # Errors
    ///
    /// Fails if `--listen` is a loopback address although an introducer is remote.
    pub fn listen_address(&self) -> Result<SocketAddr, clap::Error> {
        let remote = self.introducer.iter().find(|address| !address.is_loopback());
        match (self.listen, remote) {
            (Some(listen), Some(remote)) if listen.ip().is_loopback() => {
                let message = format!(
                    "--listen {listen} is a loopback address, but the introducer is at {remote}: \
                     omit --listen, or use 0.0.0.0:{}",
                    listen.port()
                );
                Err(Self::command().error(ErrorKind::ValueValidation, message))
            }
            (Some(listen), _) => Ok(listen),
            (None, Some(_)) => Ok((Ipv4Addr::UNSPECIFIED, 0).into()),
            (None, None) => Ok((Ipv4Addr::LOCALHOST, 0).into()),
        }
    }

    /// The period in which each local replica is verified once (`--scrub`), or `None` if scrubbing
    /// is disabled.
    pub(crate) fn scrub_period(&self) -> Option<Duration> {
        (self.scrub > 0.0).then(|| Duration::from_secs_f64(self.scrub * 3600.0))
    }
}

/// An unresolved `HOST:PORT`. The host's address may change at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort(String);

impl FromStr for HostPort {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<HostPort, ArgumentError> {
        let parts = text.rsplit_once(':');
        if parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
            Ok(HostPort(text.into()))
        } else {
            Err(ArgumentError::HostPort)
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl HostPort {
    /// The address, if the host is an IP literal.
    pub(crate) fn literal(&self) -> Option<SocketAddr> {
        self.0.parse().ok()
    }

    /// Resolves the host. May block on DNS.
    ///
    /// # Errors
    ///
    /// Fails if the lookup fails or returns no address.
    pub(crate) fn resolve(&self) -> Result<SocketAddr, ArgumentError> {
        address(&self.0)
    }

    fn is_loopback(&self) -> bool {
        self.0.starts_with("localhost:")
            || self.literal().is_some_and(|address| address.ip().is_loopback())
    }
}

/// The current addresses of the hosts given on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResolvedHosts {
    /// The introducers that could be resolved, in command-line order.
    pub(crate) introducers: Vec<SocketAddr>,
    /// Whether the first introducer was resolved. No other introducer can bootstrap a cluster.
    pub(crate) has_first_introducer: bool,
    /// The resolved value of `--advertise`.
    pub(crate) advertised: Option<SocketAddr>,
}

impl ResolvedHosts {
    /// Resolves each host in `arguments` with `resolver`, skipping those that fail.
    pub(crate) fn resolve_with(
        arguments: &NodeArguments,
        resolver: impl Fn(&HostPort) -> Option<SocketAddr>,
    ) -> ResolvedHosts {
        // Each name is resolved only once, because a second lookup could have another result.
        let introducers = Vec::from_iter(arguments.introducer.iter().map(&resolver));
        ResolvedHosts {
            has_first_introducer: introducers.first().is_some_and(Option::is_some),
            introducers: introducers.into_iter().flatten().collect(),
            advertised: arguments.advertise.as_ref().and_then(resolver),
        }
    }
}

/// Command-line arguments of `introducer`.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "introducer",
    about = "Runs an introducer, which tells joining nodes the members of the cluster. It keeps \
             only soft state."
)]
pub struct IntroducerArguments {
    /// Address to listen on, for both TCP and UDP; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:6000", value_parser = address)]
    pub listen: SocketAddr,
    /// Location of the cluster key file.
    #[command(flatten)]
    pub key: KeyArgument,
}

/// The locations that a node may read (`--share`) and write (`--writable`) for jobs, and the
/// servers that it may call (`--endpoint`).
#[derive(Default)]
pub struct Grants {
    pub(crate) shares: Shares,
    pub(crate) writable: Writable,
    pub(crate) servers: BTreeMap<String, Server>,
}

/// Why a value of `--share`, `--writable` or `--endpoint` was rejected.
#[derive(Debug, thiserror::Error)]
pub enum GrantError {
    /// A value of `--share` was rejected.
    #[error(transparent)]
    Share(#[from] ShareError),
    /// A value of `--writable` was rejected.
    #[error("--writable: {0}")]
    Writable(ShareError),
    /// An endpoint or its key was rejected.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
}

/// Returns `paths`, or, if there are none, the comma-separated paths in the environment variable
/// `name`. clap's delimiter is not used, because it would also split paths on the command line.
fn paths_or_variable(paths: &[PathBuf], name: &str) -> Vec<PathBuf> {
    if !paths.is_empty() {
        return paths.into();
    }
    let list = std::env::var_os(name).unwrap_or_default();
    let paths = list.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    paths.filter(|path| !path.is_empty()).map(|path| OsStr::from_bytes(path).into()).collect()
}

/// The `--cluster-key` option, shared by all executables.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyArgument {
    /// Cluster key file. The introducer creates it; copy it to all other machines
    /// [default: dlc/cluster.key in your configuration directory, or /etc/dlc/cluster.key]
    #[arg(long, global = true, value_name = "FILE", env = "DLC_CLUSTER_KEY")]
    pub cluster_key: Option<PathBuf>,
}

impl KeyArgument {
    /// Returns the path of the key file. The default is the user's key file, or the system-wide key
    /// file if only that file exists.
    fn path(&self) -> Result<PathBuf, KeyError> {
        if let Some(path) = &self.cluster_key {
            // This process may convert an untrusted model to ONNX. Registering the key file as a
            // secret hides it from the sandbox of that conversion.
            dlc_os::secrets::register(path);
            return Ok(path.clone());
        }
        let user_key = user_dir("XDG_CONFIG_HOME", ".config");
        let user_key = user_key.map(|directory| directory.join("dlc/cluster.key"));
        let system_key = Path::new("/etc/dlc/cluster.key");
        match user_key {
            Some(user_key) if user_key.exists() || !system_key.exists() => Ok(user_key),
            None if !system_key.exists() => Err(KeyError::NoHome),
            _ => Ok(system_key.into()),
        }
    }

    /// Loads the keys. Used by `node` and `dlc`.
    ///
    /// # Errors
    ///
    /// Fails if the key file is missing, invalid or world-readable.
    pub fn load(&self) -> Result<Keyring, KeyError> {
        Keyring::load(&self.path()?)
    }

    /// Loads the keys, creating the file if it is missing. Used by each process that runs an
    /// introducer.
    ///
    /// # Errors
    ///
    /// Fails if the key file cannot be created, or is invalid or world-readable.
    pub fn load_or_create(&self) -> Result<Keyring, KeyError> {
        let path = self.path()?;
        if self.cluster_key.is_none()
            && let Some(directory) = path.parent()
        {
            // If this fails, creating the key file fails too, with an error that names the path.
            let _ = dlc_os::links::create_directories(directory, 0o777);
        }
        Keyring::load_or_create(&path)
    }
}

/// Parses the arguments of this process, or exits. `version` is what `--version` prints.
pub fn parse_arguments<T: Parser>(version: &'static str) -> T {
    // Templates of deployments often leave a variable empty, which means that it is not set.
    let ignore_empty = |argument: clap::Arg| match argument.get_env().and_then(std::env::var_os) {
        Some(value) if value.is_empty() => argument.env(None),
        _ => argument,
    };
    let matches = T::command().version(version).mut_args(ignore_empty).get_matches();
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// The value of `--http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpOption {
    /// Disables the HTTP server.
    Off,
    /// Serves HTTP at this address.
    Address(SocketAddr),
}

impl FromStr for HttpOption {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<HttpOption, ArgumentError> {
        match text {
            "off" => Ok(HttpOption::Off),
            _ => address(text).map(HttpOption::Address),
        }
    }
}

/// Resolves `HOST:PORT`, preferring IPv4.
///
/// # Errors
///
/// Fails if `text` is malformed or the host cannot be resolved.
pub fn address(text: &str) -> Result<SocketAddr, ArgumentError> {
    let addresses = text.to_socket_addrs().map_err(ArgumentError::Lookup)?;
    addresses.min_by_key(SocketAddr::is_ipv6).ok_or(ArgumentError::NoAddress)
}

fn threads(text: &str) -> Result<usize, ArgumentError> {
    let threads = text.parse().ok().filter(|threads| *threads > 0);
    threads.ok_or(ArgumentError::ThreadCount)
}

fn hours(text: &str) -> Result<f64, ArgumentError> {
    let hours = text.parse().ok().filter(|hours| (0.0..=HOURS_MAX).contains(hours));
    hours.ok_or(ArgumentError::Hours)
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;

    use super::*;

    fn node(arguments: &[&str]) -> Result<NodeArguments, clap::Error> {
        let base = ["node", "--name", "n1"];
        NodeArguments::try_parse_from(base.iter().chain(arguments))
    }

    #[test]
    fn defaults_match_the_documented_interface() {
        let arguments = node(&[]).expect("valid");
        let listen = arguments.listen_address().expect("local");
        assert_eq!(listen.to_string(), "127.0.0.1:0");
        assert_eq!(arguments.introducer.len(), 1);
        assert_eq!(arguments.data_directory(), Path::new("run/n1"));
        assert_eq!(arguments.device, Device::Auto);
        assert!(!arguments.join);
        let introducer = IntroducerArguments::try_parse_from(["introducer"]).expect("valid");
        assert_eq!(introducer.listen.to_string(), "127.0.0.1:6000");
    }

    #[test]
    fn loopback_listen_with_remote_introducer_is_rejected() {
        let listen = |listen: &str, introducers: &str| {
            let arguments =
                node(&["--listen", listen, "--introducer", introducers]).expect("valid");
            arguments.listen_address()
        };
        let error = listen("127.0.0.1:7000", "127.0.0.1:6000,10.0.0.1:6000").expect_err("refused");
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("omit --listen"), "{error}");
        for (own, introducer) in [
            ("127.0.0.1:7000", "127.0.0.1:6000"),
            ("10.0.0.2:7000", "10.0.0.1:6000"),
            ("0.0.0.0:7000", "10.0.0.1:6000"),
            ("127.0.0.1:7000", "localhost:6000"),
        ] {
            assert_eq!(listen(own, introducer).expect("valid").to_string(), own);
        }
    }

    #[test]
    fn the_host_name_is_the_default_name() {
        let arguments = NodeArguments::try_parse_from(["node"]).expect("valid");
        assert_eq!(arguments.node_name(), host_name());
        let directory = Path::new("run").join(host_name().as_str());
        assert_eq!(arguments.data_directory(), directory);
    }

    #[test]
    fn every_documented_option_has_an_environment_variable() {
        for argument in
            NodeArguments::command().get_arguments().filter(|argument| !argument.is_hide_set())
        {
            let name = format!("DLC_{}", argument.get_id().as_str().to_uppercase());
            let help = argument.get_help().unwrap_or_default().to_string();
            assert!(argument.get_env() == Some(name.as_ref()) || help.contains(&name), "{name}");
        }
    }

    #[test]
    fn fallback_candidates_require_default_name_and_directory() {
        let candidates = |arguments: &[&str]| NodeArguments::parse_from(arguments).candidates();
        let (name, path) = &candidates(&["node"])[1];
        assert_eq!(name.as_str(), format!("{}-2", host_name()));
        assert_eq!(*path, Path::new("run").join(name.as_str()));
        assert_eq!(candidates(&["node", "--name", "n1"]).len(), 1);
        assert_eq!(candidates(&["node", "--data-dir", "x"]).len(), 1);
    }

    #[test]
    fn arguments_override_defaults() {
        let arguments = node(&[
            "--introducer",
            "127.0.0.1:1,[::1]:2",
            "--device",
            "cuda:3",
            "--data-dir",
            "x/y",
            "--threads",
            "2",
            "--join",
        ])
        .expect("valid");
        let introducers = arguments.introducer.iter().map(HostPort::literal);
        assert_eq!(introducers.flatten().count(), 2);
        assert_eq!(arguments.device, Device::Cuda(Some(3)));
        assert_eq!(arguments.data_directory(), Path::new("x/y"));
        assert_eq!(arguments.threads, Some(2));
        assert!(arguments.join);
    }

    #[test]
    fn a_failed_lookup_does_not_make_the_second_introducer_the_first() {
        let arguments = node(&["--introducer", "127.0.0.1:1,127.0.0.1:2"]).expect("valid");
        let is_first_lookup = std::cell::Cell::new(true);
        let hosts = ResolvedHosts::resolve_with(&arguments, |host| {
            if is_first_lookup.replace(false) { None } else { host.literal() }
        });
        assert_eq!((hosts.introducers.len(), hosts.has_first_introducer), (1, false));
    }

    #[test]
    fn dual_stack_host_resolves_to_ipv4() {
        // Where `localhost` also resolves to `::1`, that address may come first.
        let addr = address("localhost:7000").expect("localhost resolves");
        assert_eq!(addr.to_string(), "127.0.0.1:7000");
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for invalid in [
            &["--nmae", "x"][..],
            &["surplus"],
            &["--listen", "127.0.0.1"],
            &["--listen", "127.0.0.1:99999"],
            &["--introducer", "127.0.0.1"],
            &["--introducer", ":6000"],
            &["--introducer", "127.0.0.1:1,127.0.0.1:99999"],
            &["--device", "gpu"],
            &["--threads", "0"],
            &["--threads", "-1"],
            &["--http", "on"],
        ] {
            let error = node(invalid).expect_err("refused");
            assert_eq!(error.exit_code(), 2, "{invalid:?}: {error}");
        }
        let error = NodeArguments::try_parse_from(["node", "--name", "a b"]).expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::ValueValidation);
    }
}
