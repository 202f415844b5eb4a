//! The options with which `infer` asks the server of an endpoint about each image.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use dlc_client::jobs::request::RowOptions;
use dlc_endpoint::{BaseUrl, DEFAULT_SIDE, Prompt, REQUESTS_MAX, ServerError, check_name};
use dlc_model::postprocess::OutputRequest;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::{Map, Value};

use crate::NodeKind;

/// The heading in the help for these options.
const PROMPTS: &str = "Prompts";
/// The name of the endpoint on a node that is started for one command.
const OWN_ENDPOINT: &str = "private";
/// The maximum size of the file of a schema or of a prompt.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The arguments of `infer` for a model that runs in somebody's server.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub(crate) struct PromptArguments {
    /// Ask an OpenAI-compatible server, such as http://localhost:8000/v1
    ///
    /// MODEL is then the name that the server knows, and the key comes from $DLC_ENDPOINT_KEY. On a
    /// cluster, give a NAME that `node --endpoint NAME=URL` defines.
    #[arg(long, value_name = "URL|NAME", requires = "question", help_heading = PROMPTS)]
    endpoint: Option<String>,
    /// What to ask about each image
    #[arg(long, value_name = "TEXT", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(allow_hyphen_values = true, group = "question")]
    prompt: Option<String>,
    /// Read the prompt from a file
    #[arg(long, value_name = "FILE", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(group = "question", hide_short_help = true)]
    prompt_file: Option<PathBuf>,
    /// A JSON Schema for the answers, whose properties become columns
    ///
    /// dlc validates each answer. Without a schema, the column is `text`.
    #[arg(long, value_name = "FILE", requires = "endpoint", help_heading = PROMPTS)]
    schema: Option<PathBuf>,
    /// The system message
    #[arg(long, value_name = "TEXT", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(allow_hyphen_values = true, hide_short_help = true)]
    system: Option<String>,
    /// The maximum length of an answer [default: the server's own]
    ///
    /// An answer that is cut off becomes an error row.
    #[arg(long, value_name = "N", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..), hide_short_help = true)]
    max_tokens: Option<u32>,
    /// Shrink each image until no side is longer [default: 1440]
    #[arg(long, value_name = "PIXELS", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(hide_short_help = true)]
    max_side: Option<u32>,
    /// Further fields of each request, such as '{"temperature": 0}'
    #[arg(long = "request", value_name = "JSON", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(value_parser = parse_fields, hide_short_help = true)]
    request_fields: Option<Map<String, Value>>,
    /// The maximum number of requests in flight [default: 64]
    ///
    /// In a running cluster, `node --endpoint-requests` sets this for each node.
    #[arg(long, value_name = "N", requires = "endpoint", help_heading = PROMPTS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(REQUESTS_MAX)))]
    #[arg(hide_short_help = true)]
    endpoint_requests: Option<u32>,
    /// The content of `schema`. It may be a pipe, which can be read only once.
    #[arg(skip)]
    schema_text: OnceLock<String>,
    /// The content of `prompt_file`, likewise.
    #[arg(skip)]
    prompt_text: OnceLock<String>,
}

fn parse_fields(text: &str) -> Result<Map<String, Value>, &'static str> {
    json::parse(text.as_bytes(), JsonKind::Message)
        .map_err(|_| "expected a JSON object, such as '{\"temperature\": 0}'")
}

/// Why the options of a prompt are unusable.
#[derive(Debug, thiserror::Error)]
pub enum PromptUsageError {
    /// The value of `--endpoint` is neither a URL nor a name.
    #[error("--endpoint: {0}")]
    Endpoint(ServerError),
    /// A URL was given, but the nodes of a cluster run the job.
    #[error(
        "on a running cluster, --endpoint takes a name: start its nodes with `node --endpoint \
         NAME=URL`, or add `--node private` to run the job on this machine alone"
    )]
    UrlOnCluster,
    /// A name was given, but no cluster defines it.
    #[error("without a cluster, --endpoint takes a URL, such as http://localhost:8000/v1")]
    NameWithoutCluster,
    /// `--endpoint-requests` was given, but the nodes of a cluster run the job.
    #[error(
        "--endpoint-requests cannot change a running cluster: start its nodes with `node \
         --endpoint-requests`"
    )]
    RequestsOfCluster,
    /// This option applies only to a model that dlc runs itself.
    #[error("{0} does not apply to a job with --endpoint: remove it")]
    Option(&'static str),
    /// The file of the schema or of the prompt, as the first field says, cannot be read.
    #[error("cannot read the {0} {1}: {2}")]
    Unreadable(&'static str, PathBuf, io::Error),
    /// `--prompt` was given the name of a file, which the server would get as the question.
    #[error("--prompt takes a text, and {0} names a file: use --prompt-file")]
    FileAsPrompt(String),
    /// `--system` was given the name of a file.
    #[error("--system takes a text, and {0} names a file: write --system \"$(cat FILE)\"")]
    FileAsSystem(String),
    /// The prompt or its schema is invalid.
    #[error(transparent)]
    Prompt(#[from] dlc_endpoint::PromptError),
}

impl PromptArguments {
    pub(crate) fn is_given(&self) -> bool {
        self.endpoint.is_some()
    }

    /// Returns the value of `--endpoint`, if it is a URL.
    fn url(&self) -> Option<&str> {
        self.endpoint.as_deref().filter(|endpoint| endpoint.contains([':', '/', '.']))
    }

    /// Returns the arguments that give the endpoint to a node that is started for this command.
    pub(crate) fn node_arguments(&self) -> Vec<String> {
        let Some(url) = self.url() else { return Vec::new() };
        let mut arguments = vec![format!("--endpoint={OWN_ENDPOINT}={url}")];
        arguments
            .extend(self.endpoint_requests.map(|count| format!("--endpoint-requests={count}")));
        arguments
    }

    /// Returns the prompt for `model`, or `None` if the job has no endpoint.
    pub(super) fn prompt(&self, model: &str) -> Result<Option<Prompt>, PromptUsageError> {
        let Some(endpoint) = &self.endpoint else { return Ok(None) };
        if let Some(name) = self.system.clone().filter(|text| names_file(text)) {
            return Err(PromptUsageError::FileAsSystem(name));
        }
        let text = match (self.prompt.clone(), &self.prompt_file) {
            (Some(name), _) if names_file(&name) => {
                return Err(PromptUsageError::FileAsPrompt(name));
            }
            (Some(text), _) => text,
            (None, path) => {
                let path = path.as_ref().expect("clap requires a prompt or its file");
                let text = read_once("prompt", path, &self.prompt_text)?;
                text.trim_end().replace("\r\n", "\n")
            }
        };
        let schema = self.schema.as_ref().map(|path| read_once("schema", path, &self.schema_text));
        let checked = match self.url() {
            Some(url) => url.parse::<BaseUrl>().map(|_| OWN_ENDPOINT),
            None => check_name(endpoint).map(|()| endpoint.as_str()),
        };
        Ok(Some(Prompt {
            endpoint: checked.map_err(PromptUsageError::Endpoint)?.into(),
            model: model.into(),
            text,
            system: self.system.clone(),
            schema: schema.transpose()?,
            max_tokens: self.max_tokens,
            max_side: self.max_side.unwrap_or(DEFAULT_SIDE),
            fields: self.request_fields.clone().unwrap_or_default(),
        }))
    }

    /// Checks that the endpoint suits the kind of `node` that runs the job.
    pub(super) fn check_node(&self, node: NodeKind) -> Result<(), PromptUsageError> {
        match node {
            _ if self.endpoint.is_none() => Ok(()),
            NodeKind::Lasting if self.url().is_some() => Err(PromptUsageError::UrlOnCluster),
            NodeKind::Lasting if self.endpoint_requests.is_some() => {
                Err(PromptUsageError::RequestsOfCluster)
            }
            NodeKind::Temporary if self.url().is_none() => {
                Err(PromptUsageError::NameWithoutCluster)
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether `text` is the name of a file, or a mistyped name of a text file.
fn names_file(text: &str) -> bool {
    let path = Path::new(text);
    let has_extension = path.extension().is_some_and(|name| name == "txt" || name == "md");
    has_extension && !text.contains(char::is_whitespace) || path.exists() && !path.is_dir()
}

/// Returns the text of the file `path`, which holds the `subject`. Only the first call reads it.
fn read_once(
    subject: &'static str,
    path: &Path,
    known: &OnceLock<String>,
) -> Result<String, PromptUsageError> {
    if let Some(text) = known.get() {
        return Ok(text.clone());
    }
    let unreadable = |error| PromptUsageError::Unreadable(subject, path.into(), error);
    let file = std::fs::File::open(path).map_err(unreadable)?;
    let mut limited = file.take(FILE_BYTES_MAX + 1);
    let text = dlc_os::text::read(&mut limited);
    if limited.limit() == 0 {
        return Err(unreadable(io::ErrorKind::FileTooLarge.into()));
    }
    let text = text.map_err(unreadable)?;
    Ok(known.get_or_init(|| text).clone())
}

/// Refuses the options that concern only the models that dlc runs itself.
pub(super) fn check_row_options(rows: &RowOptions) -> Result<(), PromptUsageError> {
    // The patterns have no `..`, so that a new option must be placed.
    let RowOptions { output, also, precision, each_box } = rows;
    let OutputRequest {
        task,
        top,
        threshold,
        embeddings,
        normalize,
        output,
        classes,
        tile,
        // clap refuses this without `tile`.
        overlap: _,
        metadata: _,
        full_decode: _,
    } = output;
    for (name, is_given) in [
        ("--also", !also.is_empty()),
        ("--each-box", each_box.is_some()),
        ("--classes", !classes.is_empty()),
        ("--tile", tile.is_some()),
        ("--precision", precision.is_some()),
        ("--task", task.is_some()),
        ("--top", top.is_some()),
        ("--threshold", threshold.is_some()),
        ("--embeddings", *embeddings),
        ("--normalize", *normalize),
        ("--output", !output.is_empty()),
    ] {
        if is_given {
            return Err(PromptUsageError::Option(name));
        }
    }
    Ok(())
}
