//! The refusal of a model whose graph, metadata and files contradict each other.

use std::fmt;

/// The source of what the operators and the input type of a graph show.
pub(crate) const GRAPH: Source = Source::Other("the graph");
/// Tells the user how to settle a [`Conflict`] about an ONNX file.
pub(crate) const SETTLE: &str = "Correct or remove the file that is wrong, or put a manifest \
    NAME.toml beside NAME.onnx, which overrides all other sources. Once no file beside the model \
    is in conflict, `dlc models show NAME.onnx > NAME.toml` writes a manifest to start from. For a \
    model on the hub, download its files first";

/// Where a model's settings or labels were found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The file of this name.
    File(&'static str),
    /// The metadata or the conventions of this exporter, such as RF-DETR.
    Exporter(&'static str),
    /// They are guessed. Holds a phrase for messages, such as "a guess, as for DETR".
    Guess(&'static str),
    /// Somewhere else. Holds a phrase for messages.
    Other(&'static str),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Exporter(name) => write!(f, "as in {name}"),
            Source::File(text) | Source::Guess(text) | Source::Other(text) => f.write_str(text),
        }
    }
}

/// Two sources contradict each other about a model's pixels or labels.
#[derive(Debug, thiserror::Error)]
#[error("two sources contradict each other: {first}, but {second}")]
pub struct Conflict {
    first: String,
    second: String,
}

impl Conflict {
    /// Each argument has a source, and what that source does, such as "asks for BGR".
    pub(crate) fn new(first: (Source, String), second: (Source, String)) -> Conflict {
        let [first, second] = [first, second].map(|(source, claim)| match source {
            Source::Exporter(exporter) => format!("the ONNX metadata of {exporter} {claim}"),
            _ => format!("{source} {claim}"),
        });
        Conflict { first, second }
    }
}
