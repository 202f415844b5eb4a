//! The syntax and help texts of all commands.
//!
//! clap parses them for both `dlc` and the node console, and [`crate::run`] executes them.

use clap::{CommandFactory as _, Parser};
use dlc_client::jobs::request::parse_dataset;
use dlc_types::text::positive;
use dlc_types::{FileName, JobId};

use crate::CommandError;
use crate::embeddings::duplicates::DuplicatesArguments;
use crate::embeddings::search::SearchArguments;
use crate::files::Retention;
use crate::jobs::evaluate::EvaluateArguments;
use crate::jobs::infer::{InferArguments, UsageError, dataset};
use crate::local::embed_text::EmbedTextArguments;
use crate::local::predictor::PackArguments;
use crate::models::train::ProbeOptions;
use crate::syntax::mistakes;

/// The sections of `help`, each with the name of its first command.
const HELP_SECTIONS: [(&str, &str); 6] = [
    ("Models", "infer"),
    ("Jobs on a cluster", "results"),
    ("Datasets on a cluster", "upload_data"),
    ("Members", "join"),
    ("Files", "put"),
    ("State and repair", "rebuild"),
];

// clap prints the doc comments in this enum as help. A summary must fit 63 columns in `help`.
/// A command of `dlc` or of the node console.
#[derive(Clone, Debug, PartialEq, Parser)]
#[command(name = "", rename_all = "snake_case", disable_help_subcommand = true)]
#[command(mut_subcommands(allow_dashes), mut_subcommands(wrap_long_help))]
pub enum Command {
    /// Run a model on images, and write one row per image
    #[command(after_help = "Example: infer facebook/dinov2-small photos -o embeddings/")]
    Infer(Box<InferArguments>),
    /// Compare a table or a job with true labels or boxes
    #[command(after_help = "Example: evaluate rows.parquet --dataset photos --report page.html")]
    Evaluate(EvaluateArguments),
    /// Train a classifier on your images, or prepare LeNet and ResNet
    #[command(after_help = "Example: train pets ~/pets")]
    Train {
        /// The model to publish or to train [default: publish lenet and resnet50]
        name: Option<String>,
        /// Train a linear probe on these labelled images
        ///
        /// DATASET is a directory with one subdirectory per class, or any other dataset of `infer`
        /// that has true labels. It may also be a table of embeddings, which are then not computed
        /// again. The command asks before it replaces a model, unless standard input is empty.
        #[arg(value_parser = parse_dataset)]
        dataset: Option<String>,
        /// The options that need a dataset.
        #[command(flatten)]
        options: ProbeOptions,
    },
    /// Search a table of embeddings by a text or by an image
    #[command(after_help = "Example: search embeddings/ \"a red bus\" --report hits.html")]
    Search(SearchArguments),
    /// Find copies and outliers in a table of embeddings
    #[command(
        after_help = "Example: duplicates embeddings/ -o duplicates.csv --report duplicates.html"
    )]
    Duplicates(DuplicatesArguments),
    /// Embed texts with CLIP or SigLIP
    #[command(name = "embed-text")]
    #[command(after_help = "Example: embed-text embeddings/ \"a field of sunflowers\"")]
    EmbedText(EmbedTextArguments),
    /// List the models, show a model's settings, or remove one
    #[command(after_help = "Example: models remove pets")]
    Models {
        /// Without a subcommand, lists the models.
        #[command(subcommand)]
        action: Option<ModelsCommand>,
    },
    /// Write the rows of an ended job as CSV, JSON Lines or Parquet
    #[command(after_help = "Example: results 0 rows.parquet")]
    Results {
        /// The job id
        job: JobId,
        /// NAME.csv, NAME.jsonl or NAME.parquet; a pipe; or - for CSV on standard output
        file: String,
        /// Write the available rows even if the job was cancelled, has failed or has lost rows
        #[arg(long)]
        partial: bool,
    },
    /// List all jobs
    JobInfo,
    /// Show the latency, throughput and nodes of all jobs
    JobStats,
    /// Show the newest N result rows of a job
    Tail {
        /// The job id
        job: JobId,
        /// The number of rows
        #[arg(value_name = "N", value_parser = positive::<u32>)]
        rows: u32,
    },
    /// Show a job's progress until it has ended
    Wait {
        /// The job id
        job: JobId,
    },
    /// Stop scheduling a job's tasks; running tasks finish
    Pause {
        /// The job id
        job: JobId,
    },
    /// Resume a paused job
    Resume {
        /// The job id
        job: JobId,
    },
    /// Cancel a job, or `all`; finished rows are kept
    Cancel {
        /// The job id, or `all`
        job: CancelTarget,
    },
    /// Set a job's share of the cluster relative to other jobs
    Weight {
        /// The job id
        job: JobId,
        /// The new weight
        #[arg(value_name = "W", value_parser = positive::<u32>)]
        weight: u32,
    },
    /// Upload a directory of images, or matching files, as a dataset
    #[command(after_help = "Example: upload_data ~/photos/flowers")]
    UploadData {
        /// A directory, or a pattern: photos/cat.jpg means the local files photos/cat*.jpg. A
        /// pattern without DIR that matches nothing here is looked up in data/samples
        #[arg(value_name = "DIR|[DIR/]PATTERN", value_parser = parse_dataset)]
        source: String,
        /// Upload only the first COUNT files; required for a pattern
        #[arg(value_parser = positive::<usize>)]
        count: Option<usize>,
        /// The dataset to create or replace [default: the last component of the path]
        #[arg(long)]
        name: Option<String>,
    },
    /// Download every file of a dataset
    #[command(after_help = "Example: download_data flowers copies")]
    DownloadData {
        /// An uploaded dataset, or a pattern: cat.jpg means the SDFS files cat*.jpg
        #[arg(value_parser = parse_dataset)]
        dataset: String,
        /// The local directory to write to
        dir: String,
    },
    /// List the uploaded datasets
    Datasets,
    /// Join the cluster
    Join {
        /// Start a new cluster if this node does not belong to one
        #[arg(long)]
        new: bool,
    },
    /// List the members as this node sees them
    ListMem,
    /// Print this node's process id
    ListSelf,
    /// Leave the cluster; a node that was started with --join exits
    Leave,
    /// Upload a file as the next version of an SDFS file
    #[command(after_help = "Example: put cat.jpg pets/cat.jpg")]
    Put {
        /// The local file to upload
        local: String,
        /// The file's name in SDFS
        sdfs: FileName,
    },
    /// Download the newest version of a file
    #[command(after_help = "Example: get pets/cat.jpg copy.jpg")]
    Get {
        /// Use this node's catalog: works without a coordinator, but may miss newer versions
        #[arg(long)]
        stale: bool,
        /// The file's name in SDFS
        sdfs: FileName,
        /// The local file to write
        local: String,
    },
    /// Download the newest N versions, each to its own file
    #[command(name = "get-versions")]
    #[command(after_help = "Example: get-versions notes.txt 3 notes.txt")]
    GetVersions {
        /// The file's name in SDFS
        sdfs: FileName,
        /// The number of versions
        #[arg(value_name = "N", value_parser = positive::<u64>)]
        count: u64,
        /// The local file name; each version gets _vK before the extension
        local: String,
    },
    /// Delete all versions of a file, or a dataset with its files
    #[command(after_help = "Example: delete --dataset cat.jpg")]
    Delete {
        /// Delete an uploaded dataset, or the files that match a pattern: cat.jpg means cat*.jpg
        #[arg(long)]
        dataset: bool,
        /// The name of the file or dataset in SDFS
        sdfs: FileName,
    },
    /// List all files, a dataset's files, or the replicas of a file
    #[command(after_help = "Example: ls --dataset cat.jpg")]
    Ls {
        /// List an uploaded dataset, or the files that match a pattern: cat.jpg means cat*.jpg
        #[arg(long, requires = "sdfs")]
        dataset: bool,
        /// List the live nodes that have the newest version of this file
        sdfs: Option<FileName>,
    },
    /// List the file versions stored on this node
    Store,
    /// Set or show how many versions of each file are kept
    #[command(name = "keep-versions", after_help = "Example: keep-versions 5")]
    KeepVersions {
        /// Keep only the newest N versions of each file from now on
        #[arg(value_name = "N|all", value_parser = retention)]
        retention: Option<Retention>,
    },
    /// List under-replicated files and the progress of repair
    Under,
    /// Verify every replica, name the damaged files, and repair them
    Fsck,
    /// Recover from the permanent loss of quorum; asks first
    Rebuild,
    /// Show who suspected or removed a member, and on what evidence
    Why {
        /// The member's name
        name: String,
    },
    /// Show the whole cluster: members, files and jobs
    Status {
        /// Refresh every second, until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Print the address of the dashboard, with a token for 12 hours
    Dashboard {
        /// Open the page of this job
        job: Option<JobId>,
    },
    /// Show the counters of this node
    Stats,
    /// List all commands, or show the arguments of one
    Help {
        // The value parser replaces the command's name with its rendered help.
        /// The command to describe
        #[arg(value_name = "COMMAND", value_parser = help, default_value = "", hide_default_value = true)]
        text: String,
    },
}

/// The argument of `cancel`. `None` means all jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CancelTarget(pub Option<JobId>);

impl std::str::FromStr for CancelTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CancelTarget, &'static str> {
        if text == "all" {
            return Ok(CancelTarget(None));
        }
        let job = text.parse().map_err(|_| "use a number from `job_info`, or `all`")?;
        Ok(CancelTarget(Some(job)))
    }
}

impl Command {
    /// Checks the combinations of arguments that clap cannot check, without contacting a node.
    ///
    /// # Errors
    /// The arguments do not fit together.
    pub fn check_usage(&self) -> Result<(), UsageError> {
        match self {
            Command::Infer(infer) => infer.check_usage(),
            Command::Evaluate(evaluate) => evaluate.check_usage(),
            _ => Ok(()),
        }
    }

    /// Returns whether the command has `--verbose`.
    pub fn is_verbose(&self) -> bool {
        match self {
            Command::Infer(infer) => infer.verbose,
            Command::EmbedText(texts) => texts.is_verbose(),
            _ => false,
        }
    }

    /// Returns whether the command is `infer`, and needs a running cluster to keep its rows.
    pub fn lacks_output(&self) -> bool {
        matches!(self, Command::Infer(infer) if infer.lacks_output())
    }

    /// Checks that the dataset of `infer` exists without a cluster.
    ///
    /// # Errors
    /// The dataset is a path or a glob that names no files.
    pub fn check_dataset_exists(&self) -> Result<(), CommandError> {
        match self {
            Command::Infer(infer) => infer.check_dataset_exists(),
            _ => Ok(()),
        }
    }

    /// Returns whether the command needs no existing cluster state, so that `dlc` can run it on a
    /// node that it starts just for this command.
    pub fn can_run_standalone(&self) -> bool {
        matches!(
            self,
            Command::Models { .. } | Command::Search(_) | Command::Train { dataset: Some(_), .. }
        ) || matches!(self, Command::Infer(infer) if !infer.lacks_output() && !infer.detach)
    }

    /// Returns the directory or the S3 address of the command's inputs. A node that is started just
    /// for this command must be allowed to read there.
    pub fn dataset_root(&self) -> Option<String> {
        match self {
            Command::Train { dataset, .. } => dataset.as_deref().map(dataset::root),
            Command::Infer(infer) if self.can_run_standalone() => Some(infer.root()),
            _ => None,
        }
    }

    /// Returns the directory or the S3 address of `--out DIR/`. A node that is started just for
    /// this command must be allowed to write there.
    pub(crate) fn destination(&self) -> Option<String> {
        if let Command::Infer(infer) = self { infer.destination() } else { None }
    }

    /// Returns whether the command has `--out FILE` or `--out DIR/`. Such a command is safe to
    /// retry, whereas a retry would write duplicate rows to standard output or a pipe.
    pub(crate) fn writes_table_to_file(&self) -> bool {
        let Command::Infer(infer) = self else { return false };
        if self.destination().is_some() {
            return true;
        }
        let Some(path) = infer.out.as_ref().map(std::path::Path::new) else { return false };
        // A file needs an extension, so a path without an extension is standard output or a pipe.
        // A named pipe may have an extension too.
        path.extension().is_some() && (path.is_file() || !path.exists())
    }

    /// Returns whether the command is short and modifies neither the cluster nor a local file.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(
            self,
            Command::ListMem
                | Command::ListSelf
                | Command::Ls { .. }
                | Command::Store
                | Command::Datasets
                | Command::KeepVersions { retention: None }
                | Command::Under
                | Command::Models { action: None }
                | Command::JobInfo
                | Command::JobStats
                | Command::Tail { .. }
                | Command::Why { .. }
                | Command::Status { .. }
                | Command::Stats
                | Command::Help { .. }
        )
    }
}

/// The subcommands of `models`.
#[derive(Clone, Debug, PartialEq, clap::Subcommand)]
pub enum ModelsCommand {
    /// Print a model's manifest: its preprocessing, outputs and labels
    Show {
        /// The name of a model, or any other MODEL that `infer` accepts
        name: String,
    },
    /// Remove a model
    Remove {
        /// The model's name
        name: String,
    },
    /// Write the file that a `dlc.Predictor` carries to its workers
    #[command(hide = true)]
    Pack(PackArguments),
}

fn retention(word: &str) -> Result<Retention, &'static str> {
    match word.parse() {
        Ok(newest) if newest > 0 => Ok(Retention(Some(newest))),
        _ if word == "all" => Ok(Retention(None)),
        _ => Err("use a positive whole number, or `all`"),
    }
}

/// Lets required positional arguments, and the argument `sdfs`, begin with a dash, as file names
/// may. Other optional arguments would swallow a mistyped option. So would the arguments of
/// `infer`, which are all excluded.
fn allow_dashes(command: clap::Command) -> clap::Command {
    let is_infer = command.get_name() == "infer";
    command.mut_args(|argument| {
        if !argument.is_positional() {
            return argument;
        }
        let is_name = !is_infer && (argument.is_required_set() || argument.get_id() == "sdfs");
        argument.allow_hyphen_values(is_name).allow_negative_numbers(true)
    })
}

/// Breaks the paragraphs of the long help into lines that fit a terminal beside their indentation.
fn wrap_long_help(command: clap::Command) -> clap::Command {
    const WIDTH: usize = 70;
    command.mut_args(|argument| {
        let Some(text) = argument.get_long_help().map(ToString::to_string) else { return argument };
        let paragraphs = text.lines().map(|line| dlc_os::terminal::wrap(line, WIDTH).join("\n"));
        argument.long_help(Vec::from_iter(paragraphs).join("\n"))
    })
}

/// Parses a console line with shell quoting and `~/` expansion. Returns `None` for a blank line.
///
/// # Errors
/// The text to print: a usage error of at most three lines, or the help that the line requested.
pub fn parse_line(line: &str) -> Result<Option<Command>, String> {
    let words = shlex::split(line)
        .ok_or("error: unterminated quote: put names with spaces in '…' or \"…\"")?;
    if words.is_empty() {
        return Ok(None);
    }
    let home = std::env::var("HOME").unwrap_or_default();
    let expand = |word: String| match word.strip_prefix("~/") {
        Some(rest) if !home.is_empty() => format!("{home}/{rest}"),
        _ => word,
    };
    // clap expects the program name as the first argument.
    let words = Vec::from_iter(std::iter::once(String::new()).chain(words.into_iter().map(expand)));
    Command::try_parse_from(&words).map(Some).map_err(|error| {
        if let Some(advice) = mistakes::explain(&error, &words) {
            return format!("error: {advice}");
        }
        let text = error.to_string();
        if !error.use_stderr() {
            return text.trim_end().into();
        }
        // One line per paragraph of clap's message: the reason, any suggestion, and the usage.
        let parts = text.split("\n\n").filter(|part| !part.ends_with("<COMMAND>"));
        let parts = parts.map(|part| part.trim().replace("\n  ", " "));
        parts.take(3).collect::<Vec<_>>().join("\n")
    })
}

/// Renders the help of the command `name`, or the list of all commands if `name` is empty.
fn help(name: &str) -> Result<String, &'static str> {
    if name.is_empty() {
        return Ok(format!("`help COMMAND` shows its arguments.\n\n{}", list_commands()));
    }
    let mut commands = Command::command();
    let command = commands.find_subcommand_mut(name).ok_or("`help` lists the commands")?;
    let has_long_help = command.get_arguments().any(|argument| argument.get_long_help().is_some());
    let text = if has_long_help { command.render_long_help() } else { command.render_help() };
    Ok(Vec::from_iter(text.to_string().lines().map(str::trim_end)).join("\n"))
}

/// Lists all commands with their summaries, in sections.
pub fn list_commands() -> String {
    let mut text = String::new();
    for command in Command::command().get_subcommands() {
        let name = command.get_name();
        if let Some((title, _)) = HELP_SECTIONS.iter().find(|(_, first)| *first == name) {
            text += &format!("\n\n{title}");
        }
        let about = command.get_about().unwrap_or_default();
        text += &format!("\n  {name:<15}{about}");
    }
    text.trim_start().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Command {
        let command = parse_line(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        command.expect("the line is not blank")
    }

    #[test]
    fn the_examples_in_the_help_are_valid() {
        let mut examples = 0;
        for command in Command::command().get_subcommands() {
            let Some(text) = command.get_after_help() else {
                continue;
            };
            let text = text.to_string();
            let example = text.strip_prefix("Example: ").expect("an example");
            assert!(example.starts_with(command.get_name()), "{example}");
            parse(example);
            examples += 1;
        }
        assert!(examples > 5);
    }

    #[test]
    fn a_named_pipe_is_a_stream_whatever_its_extension() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows.csv");
        let command = parse(&format!("infer lenet digits --out {}", path.display()));
        assert!(command.writes_table_to_file());
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        assert!(!command.writes_table_to_file());
    }

    #[test]
    fn invalid_lines_report_the_cause() {
        for (line, expected) in [
            ("stauts", "'status'"),
            ("stauts", "try '--help'"),
            ("grep x", "'grep'"),
            ("''", "''"),
            ("help lst", "`help` lists the commands"),
            ("put a", "Usage: put <LOCAL> <SDFS>"),
            ("put", "<LOCAL> <SDFS>"),
            ("put a b c", "'c'"),
            ("pause x", "`job_info`"),
            ("weight 0 0", "<W>"),
            ("infer lenet lenet.png 0", "[BATCH]"),
            ("infer lenet lenet.png -1", "[BATCH]"),
            ("infer lenet lenet.png 4294967296", "[BATCH]"),
            ("infer lenet lenet.png 5 --weight 0", "--weight"),
            ("infer lenet '' 5", "<DATASET>"),
            ("upload_data '' 3", "such as lenet.png"),
            ("download_data '' out", "<DATASET>"),
            ("get-versions a 0 b", "<N>"),
            ("keep-versions 0", "whole number"),
            ("keep-versions some", "whole number"),
            ("infer lenet lenet.png --top 0", "positive integer"),
            ("infer a b --threshold 50", "from 0 to 1"),
            ("infer a b --task segment", "segmentation, matting"),
            ("put 'a b", "quote"),
        ] {
            let error = parse_line(line).expect_err(line);
            assert!(error.starts_with("error: "), "{line}: {error}");
            assert!(error.contains(expected), "{line}: {error}");
            assert!(error.lines().count() <= 3, "{line}: {error}");
        }
        let long = parse_line(&format!("put a {}", "x".repeat(1025)));
        assert!(long.expect_err("too long").contains("1024"));
        assert_eq!(parse_line("   "), Ok(None));
    }

    #[test]
    fn arguments_that_do_not_fit_together_are_a_wrong_usage() {
        for (line, expected) in [
            ("infer lenet a --out rows.csv --report ./rows.csv", "two files"),
            ("evaluate 0 --dataset photos", "omit --dataset"),
            ("infer lenet a --out s3://tables/rows.parquet", "s3://tables/rows.parquet"),
        ] {
            let error = crate::CommandError::from(parse(line).check_usage().expect_err(line));
            assert!(error.to_string().contains(expected), "{line}: {error}");
            assert_eq!(error.exit_status(), 2);
        }
    }

    #[test]
    fn the_help_fits_a_terminal_and_has_all_groups() {
        let Command::Help { text } = parse("help") else {
            panic!("expected `Command::Help`");
        };
        let is_short = |line: &str| line.chars().count() <= 80;
        assert!(text.lines().all(is_short), "{text}");
        let has_group = |(title, _): &(&str, &str)| text.contains(title);
        assert!(HELP_SECTIONS.iter().all(has_group), "{text}");
    }

    #[test]
    fn names_may_have_spaces_and_begin_with_a_dash() {
        let sdfs = |name| FileName::new(name).expect("valid");
        let put = Command::Put { local: "a b.txt".into(), sdfs: sdfs("-c d") };
        assert_eq!(parse("put 'a b.txt' \"-c d\""), put);
        let get = Command::Get { stale: true, sdfs: sdfs("-a"), local: "-b".into() };
        assert_eq!(parse("get -a --stale -b"), get);
    }
}
