//! The storage core: where the files of SDFS are, and how their bytes get there.
//!
//! A file has versions. The bytes of one version are a *blob*. A *replica* is a copy of a blob that the
//! catalog lists.
//!
//! Decides: which versions exist and who holds them (`catalog`, a state machine on the
//! replicated log), where new replicas go (`placement`), which uploads go on (`pending_uploads`),
//! who should have a copy of a new or a listed file (`planner`, with its table `asked`), what a node keeps on its own disk
//! (`local_copies`), and the client's side of a put (`upload`). Leaves to others: the log (`consensus`), who is live (`membership`), the
//! bytes themselves (`disk` and the drivers), and connecting the parts (`node`).
//!
//! The catalog is the truth about replicas; the ring only chooses targets for new ones. `Catalog` and `LocalCopies` live on every
//! member. `PendingUploads` and `Planner` belong to the leader, and each term starts with new ones. `Planner` learns its state from the
//! catalog, the view and the nodes' reports. Clients start unfinished uploads over.
//!
//! # Why nodes do not decide for themselves
//!
//! Every node has the catalog and sees who is alive, so each one could make and delete its own copies. But an order is also the proof
//! that a report is fresh. Without it, a late "I have it" lists a copy that is gone, and a good one is then deleted as surplus. And a
//! machine that was off when its copy was taken from the list cannot know whether that copy is the last one by now. So the coordinator
//! decides, and a node asks it at the moment of deletion.

pub mod catalog;
pub mod local_replicas;
pub mod pending_uploads;
pub mod placement;
pub mod planner;
mod transfers;
pub mod upload;

pub use self::catalog::{Catalog, VersionRecord};
pub use self::local_replicas::{FetchReport, LocalCopies};
pub use self::pending_uploads::PendingUploads;
pub use self::placement::{Candidates, Ring};
pub use self::planner::Planner;
pub use self::upload::{Upload, UploadOutput};

#[cfg(test)]
pub mod tests;
