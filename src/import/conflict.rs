//! The refusal of a model whose graph, metadata and files contradict each other.

/// The source of what the operators and the input type of a graph show.
pub(crate) const GRAPH: &str = "the graph";
/// The start of the source of an exporter's metadata in the ONNX file, such as "as in RF-DETR".
pub(crate) const EMBEDDED: &str = "as in ";
/// Tells the user how to settle a [`Conflict`] about an ONNX file.
pub(crate) const SETTLE: &str = "Correct or remove the file that is wrong, or put a manifest \
    NAME.toml beside NAME.onnx, which overrides all other sources. Once no file beside the model \
    is in conflict, `dlc models show NAME.onnx > NAME.toml` writes a manifest to start from. For a \
    model on the hub, download its files first";

/// Two sources contradict each other about a model's pixels or labels.
#[derive(Debug, thiserror::Error)]
#[error("two sources contradict each other: {first}, but {second}")]
pub struct Conflict {
    first: String,
    second: String,
}

impl Conflict {
    /// Each argument has a source, and what that source does, such as "asks for BGR".
    pub(crate) fn new(first: (&str, String), second: (&str, String)) -> Conflict {
        let [first, second] =
            [first, second].map(|(source, claim)| match source.strip_prefix(EMBEDDED) {
                Some(exporter) => format!("the ONNX metadata of {exporter} {claim}"),
                None => format!("{source} {claim}"),
            });
        Conflict { first, second }
    }
}
