//! `embed-text`: turns texts into vectors that can be compared with a table of image embeddings.

use std::io::{self, Read as _};
use std::path::Path;

use dlc_client::{ClientError, ErrorKind};
use dlc_datasets::{RecordedModel, TableModelError};
use dlc_import::{ExportError, ImportError};
use dlc_os::terminal::notice;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::source::address::is_in_bucket;
use serde_json::json;

use crate::error::Failure;
use crate::{CommandError, CommandOutput, command_output};

/// The size limit of the texts on standard input, in bytes.
const INPUT_BYTES_MAX: u64 = 32 << 20;

/// The arguments of `embed-text`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct EmbedTextArguments {
    /// A model on Hugging Face or in a directory, or a Parquet table that such a model has computed
    #[arg(value_name = "MODEL|TABLE")]
    model: String,
    /// At least one text, which gets no prompt. Its unit vector is printed as one line. Put --
    /// before a text that begins with a dash
    #[arg(value_name = "TEXT", required_unless_present = "json_input")]
    texts: Vec<String>,
    /// Also print what is downloaded
    #[arg(long)]
    verbose: bool,
    /// Read the texts from standard input, as a JSON list. Python's `dlc.embed_text` does that
    #[arg(long, hide = true, conflicts_with = "texts")]
    json_input: bool,
}

/// Why the texts or the model of `embed-text` cannot be found.
#[derive(Debug, thiserror::Error)]
enum EmbedTextError {
    #[error("{0}: name the model instead, as in `dlc embed-text MODEL TEXT`")]
    UnclearModel(TableModelError),
    #[error(transparent)]
    UnreadableTable(TableModelError),
    #[error(
        "{table} was computed by {model}, which has no text tower: to search by text, compute a \
         table with a CLIP or SigLIP model, such as google/siglip2-base-patch16-224. `dlc search \
         --like IMAGE` works with any model"
    )]
    NoTextTower { table: String, model: String },
    #[error(
        "{table} was computed by {model}, which is missing or has changed: if the model has \
         moved, name it, as in `dlc embed-text MODEL TEXT` or `dlc search --model MODEL`. Otherwise \
         compute a new table"
    )]
    Changed { table: String, model: String },
    #[error("the table {0} does not exist: name a Parquet file, or a directory of parts")]
    NoTable(String),
    #[error(
        "{0} is a table, and not a text: name either one table or one model, and then the texts, \
         as in `dlc embed-text TABLE TEXT`"
    )]
    TableAsText(String),
    #[error("cannot read the texts ({0}): pass at most {size} MiB", size = INPUT_BYTES_MAX >> 20)]
    Input(io::Error),
}

impl Failure for EmbedTextError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

impl EmbedTextArguments {
    pub(crate) fn is_verbose(&self) -> bool {
        self.verbose
    }

    /// Embeds the texts in this process, which needs no node.
    ///
    /// # Errors
    /// The table does not lead to one unchanged model, or the model cannot embed texts.
    pub fn run(&self) -> Result<CommandOutput, CommandError> {
        // A shell expands `table/*.parquet` to several arguments.
        if let Some(table) = self.texts.iter().find(|text| is_path_of_table(text)) {
            return Err(EmbedTextError::TableAsText(table.clone()).into());
        }
        let texts = if self.json_input { &read_input()? } else { &self.texts };
        let embeddings = if dlc_datasets::is_table(&self.model) {
            embed_for_table(&self.model, texts)?
        } else {
            embed_for_model(&self.model, texts)?
        };
        let mut lines = Vec::new();
        for embedding in &embeddings {
            lines.push(Vec::from_iter(embedding.iter().map(f32::to_string)).join(" "));
        }
        command_output(lines.join("\n"), json!({ "embeddings": embeddings }))
    }
}

/// Returns whether `text` names a local table. A plain word is a text, even if it is also the name
/// of a directory.
fn is_path_of_table(text: &str) -> bool {
    text.contains(['/', '.']) && Path::new(text).exists() && dlc_datasets::is_table(text)
}

fn read_input() -> Result<Vec<String>, EmbedTextError> {
    let mut input = Vec::new();
    io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut input).map_err(EmbedTextError::Input)?;
    json::parse(&input, JsonKind::Message).map_err(|error| EmbedTextError::Input(error.into()))
}

/// SigLIP 2 was trained on lower case, but its tokenizer keeps capitals. The tokenizers of CLIP and
/// SigLIP convert a text themselves.
fn in_lower_case(texts: &[String]) -> Vec<String> {
    texts.iter().map(|text| text.to_lowercase()).collect()
}

/// Embeds `texts` with a model on Hugging Face or in a directory.
pub(crate) fn embed_for_model(
    model: &str,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, CommandError> {
    Ok(dlc_import::embed_texts(model, &in_lower_case(texts)).map_err(ClientError::from)?)
}

/// Embeds `texts` with the model that has computed `table`.
pub(crate) fn embed_for_table(
    table: &str,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, CommandError> {
    if !is_in_bucket(table) && !Path::new(table).exists() {
        return Err(EmbedTextError::NoTable(table.into()).into());
    }
    let (recorded, _) = dlc_datasets::model_of_table(table).map_err(|error| match error {
        TableModelError::Unreadable { .. } => EmbedTextError::UnreadableTable(error),
        _ => EmbedTextError::UnclearModel(error),
    })?;
    let table = table.to_string();
    let texts = &in_lower_case(texts);
    // The user has not typed this name, and the table may come from a stranger.
    let announce = |model: &str| notice(&format!("{table} was computed by {model}"));
    let (model, embeddings) = match recorded {
        RecordedModel::Hub { repository, commit } => {
            let model = format!("{repository}@{commit}");
            announce(&model);
            let embeddings = dlc_import::embed_texts_from_hub(&model, texts);
            (model, embeddings)
        }
        RecordedModel::Checkpoint { path, digest } => {
            announce(&path);
            let embeddings = dlc_import::embed_texts_from_directory(&path, Some(&digest), texts);
            (path, embeddings)
        }
        RecordedModel::Other { name, .. } => {
            return Err(EmbedTextError::NoTextTower { table, model: name }.into());
        }
    };
    match embeddings {
        Ok(embeddings) => Ok(embeddings),
        Err(ImportError::Embed { cause: ExportError::NoTextTower, .. }) => {
            Err(EmbedTextError::NoTextTower { table, model }.into())
        }
        Err(ImportError::Embed { cause: ExportError::Changed, .. }) => {
            Err(EmbedTextError::Changed { table, model }.into())
        }
        Err(error) => Err(ClientError::from(error).into()),
    }
}
