//! A kept column such as `json.uid`, which is a field of the JSON members of a tar archive.

use dlc_rows::Value;
use dlc_types::source::kept::KeptColumn;

use super::json::Json;
use super::json_lines::field;
use super::json_values;
use crate::content::LineError;

/// The extension of the members, which `meta.json.uid` prefixes with `meta.`.
const EXTENSION: &str = "json";

/// One field of JSON documents, and the type of its values so far.
pub(in crate::shards) struct JsonField {
    /// The extension of the members that have the documents.
    pub(in crate::shards) extension: String,
    /// The keys that lead to the field.
    path: Vec<String>,
    pub(in crate::shards) column: KeptColumn,
}

impl JsonField {
    /// Returns the field that the kept column `name` stands for, if it stands for a field.
    pub(in crate::shards) fn of_column(name: &str) -> Option<JsonField> {
        let words = Vec::from_iter(name.trim_start_matches('.').split('.'));
        let last = words.iter().position(|word| word.eq_ignore_ascii_case(EXTENSION))?;
        let (extension, path) = words.split_at(last + 1);
        (!path.is_empty()).then(|| JsonField {
            extension: extension.join("."),
            path: path.iter().map(|key| key.to_string()).collect(),
            column: KeptColumn::new(name),
        })
    }

    fn find<'a>(&self, document: &'a str) -> Result<Option<Json<'a>>, LineError> {
        Ok(self.path.iter().try_fold(Json::parse(document)?, |object, key| field(object, key)))
    }

    pub(in crate::shards) fn is_in(&self, document: &str) -> bool {
        matches!(self.find(document), Ok(Some(_)))
    }

    /// Returns the field's value in `document`, or null if the document lacks the field.
    pub(in crate::shards) fn read(&mut self, document: &str) -> Result<Value, LineError> {
        let json = self.find(document)?.unwrap_or(Json::NULL);
        let (value, widened) = json_values::convert(json, &self.column)?;
        self.column = widened;
        Ok(value)
    }
}
