//! Detects changes to the types that are serialized in a data directory or in a part.

use dlc_messages::log::LogCommand;
use dlc_messages::results::ResultSummary;
use dlc_node::state::ReplicatedState;
use dlc_rows::Value;
use dlc_tables::part::{PartIndex, StoredIndex};
use dlc_types::Blob;
use dlc_types::encoding::stored::{Stored, VERSION};
use dlc_types::row::Row;
use dlc_types::source::listing::ListedFile;
use test_fixtures::layout::Layout;

use super::journal::Record;

fn with_stored<T: Stored>(layout: Layout) -> Layout {
    layout.with::<T>(&format!("{}, version {VERSION}", T::FORMAT.name))
}

#[test]
fn the_stored_types_are_those_of_the_last_release() {
    let layout = Layout::default()
        .with::<Record>("log record")
        .with::<Blob>("blob trailer")
        .with::<Vec<Value>>("row")
        .with::<PartIndex>("part index")
        .with::<StoredIndex>("index of a part in SDFS");
    let stored = [
        with_stored::<LogCommand>,
        with_stored::<ReplicatedState>,
        with_stored::<Vec<ListedFile>>,
        with_stored::<Vec<Row>>,
        with_stored::<ResultSummary>,
    ];
    let layout = stored.into_iter().fold(layout, |layout, add| add(layout));
    layout.assert_unchanged("layout.txt");

    let is_error =
        |name: &&str| ["Error", "Refusal", "Failure"].iter().any(|end| name.ends_with(end));
    let errors = Vec::from_iter(layout.types().into_iter().filter(is_error));
    assert!(errors.is_empty(), "store {errors:?} as text: error types change too often");
}
