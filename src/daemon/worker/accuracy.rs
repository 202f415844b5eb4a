//! Computes the top-1 accuracy of a job from its result rows and its dataset's labels.

use std::collections::HashMap;

use dlc_protocol::client::Row;
use dlc_protocol::scheduler::Accuracy;

/// Why a dataset's labels file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    /// The file is not valid CSV.
    #[error(transparent)]
    Csv(#[from] csv::Error),
    /// The header lacks this column.
    #[error("its header has no column {0:?}")]
    MissingColumn(&'static str),
}

/// Compares `rows` with the ground truth in `labels`, a CSV file with the columns `file` and
/// `label`.
///
/// Rows without a ground-truth label are ignored. Error rows count as incorrect.
///
/// # Errors
///
/// Fails if the CSV is malformed or its header lacks one of the columns.
pub fn accuracy(rows: impl Iterator<Item = Row>, labels: &[u8]) -> Result<Accuracy, LabelsError> {
    let labels = read_labels(labels)?;
    let mut accuracy = Accuracy::default();
    for row in rows {
        if let Some(label) = labels.get(row.file.as_str()) {
            let is_correct = row.outcome.label().is_ok_and(|(predicted, _)| predicted == label);
            accuracy.correct += u64::from(is_correct);
            accuracy.labelled += 1;
        }
    }
    Ok(accuracy)
}

/// Parses the CSV into a map from file name to label.
fn read_labels(text: &[u8]) -> Result<HashMap<String, String>, LabelsError> {
    let mut reader = csv::Reader::from_reader(text);
    let header = reader.headers()?.clone();
    let column = |name: &'static str| {
        let index = header.iter().position(|heading| heading.trim() == name);
        index.ok_or(LabelsError::MissingColumn(name))
    };
    let file = column("file")?;
    let label = column("label")?;
    let row = |record: csv::Result<csv::StringRecord>| {
        let record = record?;
        let cell = |index: usize| record.get(index).unwrap_or_default().to_string();
        Ok((cell(file), cell(label)))
    };
    reader.records().map(row).collect()
}

#[cfg(test)]
mod tests {
    use dlc_protocol::scheduler::Outcome;
    use dlc_protocol::types::FileName;

    use super::*;

    #[test]
    fn predictions_are_compared_with_ground_truth() {
        let row = |(file, label): (&str, &str)| Row {
            file: FileName::new(file).expect("valid"),
            outcome: match label {
                "" => Outcome::Error("broken".into()),
                label => Outcome::Label { label: label.into(), confidence: 0.5 },
            },
        };
        let rows = [("a1", "x"), ("a,2", "y"), ("a3", ""), ("a4", "x")];
        let compare = |labels: &[u8]| accuracy(rows.into_iter().map(row), labels);
        let labels = b"number,label,file\n1,x,a1\n2,z,\"a,2\"\n3,x,a3\n9,x,elsewhere\n";
        let result = compare(labels).expect("valid labels");
        assert_eq!((result.correct, result.labelled), (1, 3));
        let error = compare(b"name,label\n").expect_err("no files");
        assert!(matches!(error, LabelsError::MissingColumn("file")), "{error}");
        compare(b"file,label\na\n").expect_err("a cell is missing");
    }
}
