//! The commands, with their arguments and their help.
//!
//! clap parses them, both at a node's prompt and for `dlc`. `run` executes them.

use clap::{ArgAction, CommandFactory as _, Parser, value_parser};
use dlc_protocol::types::{FileName, JobId};

use crate::images::{classify, find};

/// The parts of `help`, each with its first command.
const GROUPS: [(&str, &str); 4] = [
    ("Members", "join"),
    ("Files", "put"),
    ("Networks and jobs", "train"),
    ("State and repair", "rebuild"),
];

// A command with valid arguments, as far as this can be checked without a node. `sdfs` is the name of a file in SDFS,
// and `local` a path on the client's machine. clap shows the comments with three slashes to the user.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(name = "", rename_all = "snake_case", disable_help_subcommand = true)]
#[command(mut_subcommands(allow_dashes))]
pub enum Command {
    /// Join the cluster
    Join {
        /// Begin a new cluster, if this node does not belong to one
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
    Put { local: String, sdfs: FileName },
    /// Download the newest version of a file
    #[command(after_help = "Example: get pets/cat.jpg copy.jpg")]
    Get {
        /// Ask only this node: works without a coordinator, and may miss newer versions
        #[arg(long)]
        stale: bool,
        sdfs: FileName,
        local: String,
    },
    /// Download the newest N versions, each to its own file
    #[command(name = "get-versions")]
    #[command(after_help = "Example: get-versions notes.txt 3 notes.txt")]
    GetVersions {
        sdfs: FileName,
        #[arg(value_name = "N", value_parser = value_parser!(u64).range(1..))]
        count: u64,
        local: String,
    },
    /// Delete all versions of a file, or of a data set's files
    #[command(after_help = "Example: delete --dataset cat.jpg")]
    Delete {
        /// Delete all files of a data set: cat.jpg means cat*.jpg
        #[arg(long)]
        dataset: bool,
        sdfs: FileName,
    },
    /// List all files, a data set's, or the nodes that have a file
    #[command(after_help = "Example: ls --dataset cat.jpg")]
    Ls {
        /// List the files of a data set: cat.jpg means cat*.jpg
        #[arg(long, requires = "sdfs")]
        dataset: bool,
        /// List the live nodes that have the newest version of this file
        sdfs: Option<FileName>,
    },
    /// List the versions on this node's disk
    Store,
    /// Set or show how many versions of each file are kept
    #[command(name = "keep-versions", after_help = "Example: keep-versions 5")]
    KeepVersions {
        /// Keep only the newest N versions of each file from now on
        #[arg(value_name = "N|all", value_parser = retention)]
        retention: Option<Retention>,
    },
    /// List the files with too few copies, and the speed of repair
    Under,
    /// Check every copy on every node, and replace corrupt ones
    Fsck,
    /// Publish LeNet and ResNet-50, or train a model for your classes
    #[command(after_help = "Example: train pets ~/pets")]
    Train {
        /// The model to publish or to train [default: publish lenet and resnet50]
        name: Option<String>,
        /// Train a linear probe with one class for each subdirectory of FOLDER
        folder: Option<String>,
        /// The model whose embeddings the probe classifies [default: siglip]
        #[arg(long, value_name = "BACKBONE", requires = "folder")]
        model: Option<String>,
    },
    /// List the published networks, or remove one
    #[command(after_help = "Example: models remove pets")]
    Models {
        #[command(subcommand)]
        remove: Option<ModelsCommand>,
    },
    /// Start an inference job
    #[command(after_help = "Example: infer resnet50 cat.jpg 4")]
    Infer {
        /// The name of a model, a file NAME.onnx, or OWNER/NAME on Hugging Face
        model: String,
        /// cat.jpg means the SDFS files cat*.jpg
        #[arg(value_parser = dataset)]
        dataset: String,
        /// The most images in each task
        #[arg(value_parser = value_parser!(u32).range(1..))]
        batch: u32,
        /// The job's share of the cluster relative to other jobs
        #[arg(long, value_name = "W", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
        weight: u32,
    },
    /// Print a row for each image under the paths
    #[command(after_help = "Example: classify --out table.csv ~/photos")]
    Classify(classify::ClassifyArguments),
    /// Print the photographs that show what a text says
    #[command(after_help = "Example: find 'a dog on a beach' ~/photos")]
    Find(find::FindArguments),
    /// List all jobs
    JobInfo,
    /// Show times, rates and nodes of all jobs
    JobStats,
    /// Upload COUNT files of a data set
    #[command(after_help = "Example: upload_data photos/cat.jpg 500")]
    UploadData {
        /// photos/cat.jpg means the local files photos/cat*.jpg. Without DIR, data/samples is
        /// searched if nothing matches here
        #[arg(value_name = "[DIR/]DATASET", value_parser = dataset)]
        dataset: String,
        #[arg(value_parser = value_parser!(u64).range(1..))]
        count: u64,
    },
    /// Download the newest version of every file of a data set
    #[command(after_help = "Example: download_data cat.jpg copies")]
    DownloadData {
        /// cat.jpg means the SDFS files cat*.jpg
        #[arg(value_parser = dataset)]
        dataset: String,
        dir: String,
    },
    /// Show the newest N result rows of a job
    Tail {
        job: JobId,
        #[arg(value_name = "N", value_parser = value_parser!(u32).range(1..))]
        rows: u32,
    },
    /// Show a job's progress until it has ended
    Wait { job: JobId },
    /// Hand out no more tasks of a job; its running tasks finish
    Pause { job: JobId },
    /// Continue a paused job
    Resume { job: JobId },
    /// End a job, or `all`; results keep the finished rows
    Cancel { job: Cancelled },
    /// Set a job's share of the cluster relative to other jobs
    Weight {
        job: JobId,
        #[arg(value_name = "W", value_parser = value_parser!(u32).range(1..))]
        weight: u32,
    },
    /// Continue after most voters are permanently lost; asks first
    Rebuild,
    /// Show who suspected or removed a member, and on what evidence
    Why { name: String },
    /// Show the whole cluster: members, files and jobs
    Status {
        /// Refresh it every second, until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Show the counters of this node
    Stats,
    /// Open the page that sorts photographs, and print its address
    #[command(after_help = "Example: page off")]
    Page {
        /// Close it again
        #[arg(value_parser = ["off"])]
        off: Option<String>,
    },
    /// List all commands, or show the arguments of one
    Help {
        #[arg(value_name = "COMMAND", value_parser = help, default_value = "", hide_default_value = true)]
        text: String,
    },
}

/// The argument of `cancel`. `None` means all jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cancelled(pub Option<JobId>);

impl std::str::FromStr for Cancelled {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Cancelled, &'static str> {
        let job = (text != "all").then(|| text.parse()).transpose();
        job.map(Cancelled).map_err(|_| "use a number from `job_info`, or `all`")
    }
}

impl Command {
    /// Whether it only looks at the user's own photographs, so that it does not wait for a cluster without a coordinator.
    pub fn is_private(&self) -> bool {
        matches!(self, Command::Classify(_) | Command::Find(_) | Command::Page { off: None })
    }

    /// Whether it needs no files or networks of a cluster, so that any node can run it.
    pub fn works_alone(&self) -> bool {
        self.is_private()
            || matches!(self, Command::Models { .. } | Command::Train { folder: Some(_), .. })
    }

    /// Whether it changes neither the cluster nor a file, and ends soon.
    pub fn only_reads(&self) -> bool {
        matches!(
            self,
            Command::ListMem
                | Command::ListSelf
                | Command::Ls { .. }
                | Command::Store
                | Command::KeepVersions { retention: None }
                | Command::Under
                | Command::Models { remove: None }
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

#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
pub enum ModelsCommand {
    /// Remove a network
    Remove { name: String },
}

/// How many of its newest versions each file keeps. `None` means all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention(pub Option<u64>);

fn retention(word: &str) -> Result<Retention, &'static str> {
    match word.parse() {
        Ok(newest) if newest > 0 => Ok(Retention(Some(newest))),
        _ if word == "all" => Ok(Retention(None)),
        _ => Err("use a whole number from 1 up, or `all`"),
    }
}

/// A data set, with or without a folder before it. An empty name would mean all files.
fn dataset(word: &str) -> Result<String, &'static str> {
    if word.is_empty() || word.ends_with('/') {
        Err("use a data set such as lenet.png")
    } else {
        Ok(word.into())
    }
}

/// File names may begin with a dash. Only lists of names need `--` before such a name, because options may follow them.
fn allow_dashes(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        let is_single = arg.is_positional() && matches!(arg.get_action(), ArgAction::Set);
        arg.allow_hyphen_values(is_single)
    })
}

/// Parses a line, which has quotes and `\` as in a shell. A blank line has no command.
///
/// *Errors*: a text of at most three lines for the user, which may also be the help that the line asks for.
pub fn parse_line(line: &str) -> Result<Option<Command>, String> {
    let words = shlex::split(line)
        .ok_or("error: a quote is not closed: put names with spaces in '…' or \"…\"")?;
    if words.is_empty() {
        return Ok(None);
    }
    let home = std::env::var("HOME").unwrap_or_default();
    let expand = |word: String| match word.strip_prefix("~/") {
        Some(rest) if !home.is_empty() => format!("{home}/{rest}"),
        _ => word,
    };
    // clap expects the name of a program first.
    let words = std::iter::once(String::new()).chain(words.into_iter().map(expand));
    Command::try_parse_from(words).map(Some).map_err(|error| {
        let text = error.to_string();
        if !error.use_stderr() {
            return text.trim_end().into();
        }
        // Each of clap's paragraphs becomes a line: the reason, perhaps a similar name, the usage.
        let parts = text.split("\n\n").filter(|part| !part.ends_with("<COMMAND>"));
        let parts = parts.map(|part| part.trim().replace("\n  ", " "));
        parts.take(3).collect::<Vec<_>>().join("\n")
    })
}

/// The arguments of the command `name`, or a list of all commands if `name` is empty.
fn help(name: &str) -> Result<String, &'static str> {
    let mut commands = Command::command();
    if !name.is_empty() {
        let command = commands.find_subcommand_mut(name);
        let command = command.ok_or("`help` lists the commands")?;
        return Ok(command.render_help().to_string().trim_end().into());
    }
    let mut text = String::from("`help COMMAND` shows its arguments.");
    for command in commands.get_subcommands() {
        let name = command.get_name();
        if let Some((title, _)) = GROUPS.iter().find(|(_, first)| *first == name) {
            text += &format!("\n\n{title}");
        }
        let about = command.get_about().unwrap_or_default();
        text += &format!("\n  {name:<15}{about}");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::rows::Output;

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
    fn bad_lines_say_what_is_wrong() {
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
            ("infer lenet lenet.png 0", "<BATCH>"),
            ("infer lenet lenet.png -1", "<BATCH>"),
            ("infer lenet lenet.png 4294967296", "<BATCH>"),
            ("infer lenet lenet.png 5 --weight 0", "--weight"),
            ("infer lenet '' 5", "<DATASET>"),
            ("upload_data dir/ 3", "such as lenet.png"),
            ("download_data '' out", "<DATASET>"),
            ("get-versions a 0 b", "<N>"),
            ("keep-versions 0", "whole number"),
            ("keep-versions some", "whole number"),
            ("classify --top 6 a", "--top"),
            ("classify --top 3", "<PATH>"),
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
    fn the_help_fits_a_terminal_and_has_all_groups() {
        let Command::Help { text } = parse("help") else {
            panic!("another command");
        };
        let is_short = |line: &str| line.chars().count() <= 80;
        assert!(text.lines().all(is_short), "{text}");
        let has_group = |(title, _): &(&str, &str)| text.contains(title);
        assert!(GROUPS.iter().all(has_group), "{text}");
    }

    #[test]
    fn names_may_have_blanks_and_begin_with_a_dash() {
        let sdfs = |name| FileName::new(name).expect("valid");
        let put = Command::Put { local: "a b.txt".into(), sdfs: sdfs("-c d") };
        assert_eq!(parse("put 'a b.txt' \"-c d\""), put);
        let get = Command::Get { stale: true, sdfs: sdfs("-a"), local: "-b".into() };
        assert_eq!(parse("get -a --stale -b"), get);
        let classify = Command::Classify(classify::ClassifyArguments {
            labels: None,
            model: Some("lenet".into()),
            top: 3,
            provenance: false,
            keywords: None,
            output: Output {
                sort_into: None,
                link: false,
                report: None,
                out: None,
                paths: vec!["a".into(), "b".into(), "--c".into()],
            },
        });
        assert_eq!(parse("classify a --top 3 b --model lenet -- --c"), classify);
    }
}
