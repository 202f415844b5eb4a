//! Hive partitioning: a directory named `COLUMN=VALUE` gives all rows below it that value.

use dlc_rows::Value;
use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::FilePart;
use percent_encoding::percent_decode;

use dlc_storage::Store;

/// The value that stands for null in a directory's name.
const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// The percent-decoded text of `VALUE` in the name of a Hive partition directory, `COLUMN=VALUE`.
pub(super) struct Partition(String);

impl Partition {
    /// Finds the innermost directory of `file` that names `column`. It may be above the dataset's
    /// own directory.
    pub(super) fn find(store: &dyn Store, file: &FilePart, column: &str) -> Option<Partition> {
        let decode = |text: &str| Some(percent_decode(text.as_bytes()).decode_utf8().ok()?.into());
        let path = store.path().join(file.path.as_path());
        let mut pairs = path.parent()?.iter().filter_map(|name| name.to_str()?.split_once('='));
        let (_, value) = pairs.rfind(|(name, _)| decode(name) == Some(column.to_string()))?;
        decode(value).map(Partition)
    }

    /// Returns whether this value is neither null nor an `int32`. As in pyarrow, one such value
    /// makes the whole partition column text.
    pub(super) fn is_text(&self) -> bool {
        self.0 != NULL && self.integer().is_none()
    }

    /// Parses the `VALUE` of a `COLUMN=VALUE` directory as an integer, null or text. A number stays
    /// text if `known`, the column's type so far, is text.
    pub(super) fn into_typed(self, known: &KeptType) -> (KeptType, Value) {
        match self.integer() {
            Some(number) if *known.plain() != KeptType::Text => {
                (KeptType::ShortInteger(32), Value::Integer(number.into()))
            }
            _ if self.0 == NULL => (KeptType::Null, Value::Null),
            _ => (KeptType::Text, Value::Text(self.0)),
        }
    }

    fn integer(&self) -> Option<i32> {
        self.0.parse().ok().filter(|_| !self.0.starts_with('+'))
    }
}
