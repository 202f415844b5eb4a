//! Decides which model files SDFS keeps: those of the published models, of unfinished jobs, and of
//! publications in progress. It is part of the replicated state.
//!
//! Only names with the role [`FileRole::Model`] are ever deleted. They can be put only during a
//! publication that has announced them, so none is a user's file.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::client::Refusal;
use dlc_messages::model::publication::PublicationCommand;
use dlc_messages::sdfs::CatalogCommand;
use dlc_scheduler::state::Jobs;
use dlc_sdfs::catalog::Catalog;
use dlc_types::{FileName, FileRole, RequestId};
use serde::{Deserialize, Serialize};

/// Maximum number of model uploads in progress. Further ones are refused.
const PUBLICATIONS_MAX: usize = 1_000;

/// The names of the files that each model upload in progress may put.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Publications(BTreeMap<RequestId, Vec<FileName>>);

impl Publications {
    /// Records the beginning or the end of a publication.
    ///
    /// # Errors
    /// [`Refusal::Busy`] if too many publications are in progress.
    pub(crate) fn apply(&mut self, command: PublicationCommand) -> Result<(), Refusal> {
        match command {
            PublicationCommand::Begin { .. } if self.0.len() >= PUBLICATIONS_MAX => {
                return Err(Refusal::Busy);
            }
            PublicationCommand::Begin { id, files } => self.0.insert(id, files),
            PublicationCommand::End(id) => self.0.remove(&id),
        };
        Ok(())
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = RequestId> {
        self.0.keys().copied()
    }

    /// Returns whether `name` is a model file that a client has declared for a model upload in
    /// progress.
    pub(crate) fn has_announced(&self, name: &FileName) -> bool {
        name.role() == FileRole::Model && self.files().any(|file| file == name)
    }

    fn files(&self) -> impl Iterator<Item = &FileName> {
        self.0.values().flatten()
    }
}

/// Deletes all versions of the model files that nothing needs.
pub(crate) fn delete_unneeded(catalog: &mut Catalog, jobs: &Jobs, publications: &Publications) {
    let blobs = jobs.model_blobs();
    let records = blobs.iter().filter_map(|blob| catalog.record(blob));
    // The files of a publication are uploaded before any model refers to them.
    let needed: BTreeSet<&FileName> =
        records.map(|record| &record.blob.name).chain(publications.files()).collect();
    let prefix = FileName::models_prefix();
    let names = catalog.names_with_prefix(&prefix, None);
    let unneeded = names.filter(|name| name.role() == FileRole::Model && !needed.contains(name));
    catalog.apply(&CatalogCommand::Delete(unneeded.cloned().collect()));
}
