//! `infer MODEL TABLE --out DIR/`: keeps a directory of labels up to date with its embeddings.
//!
//! The rules are those of a job over a list. Each row of embeddings is an entry of that list, and
//! its vector takes the place of the image.

use std::time::Instant;

use dlc_evaluation::EndedJob as _;
use dlc_messages::scheduler::writer::PartsProgress;
use dlc_model::postprocess::classification;
use dlc_os::parent;
use dlc_os::terminal::notice;
use dlc_rows::{EmbeddingRow, Floats, Record};
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::Outcome;
use dlc_types::parts::{CHANGED_INPUT, InputState, NamedIdentity, SAME_IMAGE, ShortDigest};
use dlc_types::row::Row;
use dlc_types::source::listing::{ListedFile, Locator};
use dlc_types::source::omissions::Omissions;
use serde_json::{Value, json};

use super::classifier::{Classifier, to_row};
use super::local_writer::LocalWriter;
use crate::jobs::evaluate::{TableRows, TrueLabels};
use crate::jobs::infer::destination::DestinationError;
use crate::jobs::wait;
use crate::output::report::ReportFile;
use crate::output::summary::{self, Times};
use crate::{Caller, CommandError, CommandOutput};

/// The number of rows that are compared with their true labels at once.
const ACCURACY_BATCH_ROWS: usize = 10_000;

/// Labels the rows that the directory `out` lacks, and summarizes its table.
pub(super) fn write(
    classifier: &Classifier,
    out: &str,
    report: Option<ReportFile>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let started = Instant::now();
    let mut writer = LocalWriter::open(&classifier.spec, classifier.labels())?;
    let mut relabeller = classifier.relabeller();
    let mut count = 0;
    let mut has_true_labels = false;
    let visit = |(mut rows, digests): (Vec<EmbeddingRow>, Vec<ShortDigest>)| {
        for row in &mut rows {
            relabeller.update(&row.file, &mut row.truth);
            has_true_labels |= row.truth.is_some();
            writer.measure_kept(&row.kept);
        }
        count += rows.len() as u64;
        write_batch(classifier, &mut writer, rows, digests)
    };
    let hash_all = |rows: Vec<EmbeddingRow>| {
        let digests = rows.iter().map(hash_embedding).collect();
        (rows, digests)
    };
    classifier.table.scan_keeping(&classifier.kept_names(), "classifying", hash_all, visit)?;
    let root = writer.root().to_string();
    let progress = PartsProgress { table: Some(writer.close()?), ..PartsProgress::default() };
    let times = Times::until_now(caller.started, started);
    if let Some(report) = report {
        report.write(&classifier.render_report(count)?)?;
    }

    let times = times.with_total_since(caller.started);
    let run = progress.run().expect("the run has completed");
    let errors = run.errors.total();
    let mut json = json!({
        "job": null, "status": "COMPLETED", "count": run.computed, "errors": errors, "skipped": 0,
        "omissions": Omissions { errors: run.errors.clone(), ..Omissions::default() },
    });
    wait::describe_table(&mut json, &root, &progress, run.computed);
    times.add_to(&mut json);
    let mut text = summary::of_own_parts(&progress, out, times);
    json["accuracy"] = Value::Null;
    if has_true_labels {
        add_accuracy(classifier, out, &mut text, &mut json)?;
    }
    let mut verdict = wait::check_table(Some(run), out);
    if verdict.is_ok() && errors > 0 {
        verdict = Err(DestinationError::PartsErrorRows { out: out.into(), errors }.into());
    }
    if verdict.is_err() || parent::is_program() {
        notice(&text);
    }
    wait::finish(verdict.map(|()| text), json, caller)
}

fn hash_embedding(row: &EmbeddingRow) -> ShortDigest {
    match &row.embedding {
        Ok(vector) => ShortDigest::of(&Floats::new(vector).0),
        Err(message) => ShortDigest::of(message.as_bytes()),
    }
}

/// Describes `row` as an entry of a list, whose version is the `digest` of its embedding.
fn identify(row: &EmbeddingRow, digest: ShortDigest) -> NamedIdentity {
    let entry = ListedFile {
        truth: row.truth.clone(),
        kept: Some(Record::encode_values(&row.kept)),
        ..ListedFile::new(row.file.clone(), Ok(Locator::Address(row.file.as_str().into())))
    };
    let identity = entry.entry_identity(&row.file).stamped(Some(digest));
    NamedIdentity { identity, name: row.file.clone() }
}

/// Writes those of `rows` that the table lacks, and the updates of the others.
fn write_batch(
    classifier: &Classifier,
    writer: &mut LocalWriter,
    rows: Vec<EmbeddingRow>,
    digests: Vec<ShortDigest>,
) -> Result<(), CommandError> {
    let inputs = rows.iter().zip(digests).map(|(row, digest)| identify(row, digest)).collect();
    let mut settled = Vec::new();
    let mut to_classify = Vec::new();
    for (row, (state, identity)) in rows.into_iter().zip(writer.look_up(inputs)) {
        let row = EmbeddingRow { identity: Some(identity), ..row };
        match state {
            InputState::Unchanged => {}
            InputState::SameImage => settled.push(to_row(row, Outcome::Unread(SAME_IMAGE.into()))),
            InputState::Conflicting => {
                settled.push(to_row(row, Outcome::Unread(CHANGED_INPUT.into())));
            }
            _ => to_classify.push(row),
        }
    }
    writer.add(settled)?;
    writer.add(classifier.classify(to_classify))
}

/// Adds the accuracy of all rows in `out`, including those of earlier runs.
fn add_accuracy(
    classifier: &Classifier,
    out: &str,
    text: &mut String,
    json: &mut Value,
) -> Result<(), CommandError> {
    let (mut rows, summary) = TableRows::open(out, TrueLabels::Recorded)?;
    let mut accuracy = Accuracy::default();
    let mut batch = Vec::new();
    let mut count = |batch: &[Row]| {
        accuracy.merge(&classification::accuracy(&summary.output, batch, classifier.labels()));
    };
    rows.for_each_row("evaluating", |row| {
        batch.push(row);
        if batch.len() == ACCURACY_BATCH_ROWS {
            count(&std::mem::take(&mut batch));
        }
        Ok(())
    })?;
    count(&batch);
    classifier.add_accuracy(&accuracy, summary.obstacle, text, json);
    Ok(())
}
