//! The refusal of a model whose graph, metadata and files contradict each other.

/// The source of what the operators and the input type of a graph show.
pub(crate) const GRAPH: &str = "the graph";
/// Tells the user how to settle a [`Conflict`] about an ONNX file.
pub(crate) const SETTLE: &str = "Correct or remove the file that is wrong, or put a manifest \
    NAME.toml beside NAME.onnx, which overrides all other sources. Without that file, `models show \
    NAME.onnx` prints a manifest to start from. For a model on the hub, download its files first. If \
    no file is wrong, give the model's preprocessing to `dlc.Model.from_onnx` in Python";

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
        let [first, second] = [first, second].map(|(source, claim)| {
            // A notice names the metadata of an exporter with a phrase such as "as in RF-DETR".
            match source.strip_prefix("as in ") {
                Some(exporter) => format!("the ONNX metadata of {exporter} {claim}"),
                None => format!("{source} {claim}"),
            }
        });
        Conflict { first, second }
    }
}
