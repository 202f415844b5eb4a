//! Tests the garbage collection of model files in SDFS.

use std::time::Duration;

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::model::Model;
use dlc_messages::model::publication::PublicationCommand;
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::job::JobSpec;
use dlc_types::model::FileRef;
use dlc_types::{ClusterId, Digest, FileName, RequestId, UploadedFile, WallTime};
use test_fixtures::{model, model_name, name, upload};

use super::{Cluster, SETTLE_TIME, put_begin};
use crate::coordinator::expiry::PUBLICATION_TTL;
use crate::io::{NodeEvent, RequestToken};

/// Files whose names resemble those of model files.
const USER_FILES: [&str; 3] = ["models/0123456789abcdef.png", "models/mine.onnx", "x0.png"];

/// Returns the names of a manifest and of weights with these contents.
pub(super) fn files(manifest: &str, weights: &str) -> [FileName; 2] {
    [(manifest, "toml"), (weights, "onnx")]
        .map(|(content, extension)| FileName::for_model(Digest::of(content.as_bytes()), extension))
}

impl Cluster {
    pub(super) fn with_user_files() -> Cluster {
        let mut cluster = Cluster::new(&[]);
        cluster.handle(NodeEvent::PrepareJoin { cluster: ClusterId(1), bootstrap: true });
        USER_FILES.iter().for_each(|file| cluster.put(&name(file)));
        cluster
    }

    /// Stores a replica of `file` on the node, but does not add the file to the catalog.
    fn upload(&mut self, file: &FileName) -> UploadedFile {
        let Reply::Placements(placements) = self.request(put_begin(file.as_str())) else {
            panic!("the put of {file} was refused");
        };
        let blob = placements[0].blob;
        self.local_blobs.insert(blob);
        self.handle(NodeEvent::Stored { token: RequestToken(0), blobs: vec![blob] });
        upload(file.as_str(), blob, &[0])
    }

    pub(super) fn put(&mut self, file: &FileName) {
        let uploaded = self.upload(file);
        let reply = self.change(CatalogCommand::Put(vec![uploaded]));
        assert!(matches!(reply, Reply::Located(_)), "{reply:?}");
    }

    /// Begins a publication, and puts those of its files that SDFS lacks.
    fn begin(&mut self, files: &[FileName; 2]) -> RequestId {
        let id = RequestId { client: 2, sequence: self.requests };
        let begin = PublicationCommand::Begin { id, files: files.to_vec() };
        assert_eq!(self.change(begin), Reply::Done);
        for file in files {
            if self.node.state().catalog.newest(file).is_none() {
                self.put(file);
            }
        }
        id
    }

    /// Publishes a model, and ends its publication.
    fn finish(&mut self, id: RequestId, name: &str, files: &[FileName; 2]) {
        let catalog = &self.node.state().catalog;
        let newest = |file| FileRef::from(&catalog.newest(file).expect("it is stored").blob);
        let [manifest, weights] = files.each_ref().map(newest);
        let model = Model { manifest, weights, ..model(name) };
        let reply = self.change(JobCommand::Publish { model, is_new: false });
        assert!(matches!(reply, Reply::Published(_)), "{reply:?}");
        self.change(PublicationCommand::End(id));
    }

    pub(super) fn publish(&mut self, name: &str, files: &[FileName; 2]) {
        let id = self.begin(files);
        self.finish(id, name, files);
    }

    /// Checks that the catalog and the disk have one version of `expected` and of the user's files,
    /// and nothing else.
    #[track_caller]
    fn assert_keeps(&mut self, expected: &[FileName]) {
        self.run(SETTLE_TIME);
        let records = self.node.state().catalog.records();
        let mut found = Vec::from_iter(records.map(|record| record.blob.name.clone()));
        let mut expected = [expected, &USER_FILES.map(name)].concat();
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
        assert_eq!(self.local_blobs.len(), expected.len());
    }
}

#[test]
fn shared_weights_go_with_their_last_model() {
    let mut cluster = Cluster::with_user_files();
    let probe = files("probe", "weights");
    cluster.publish("backbone", &files("backbone", "weights"));
    cluster.publish("probe", &files("earlier probe", "weights"));
    cluster.publish("probe", &probe);
    cluster.change(JobCommand::RemoveModel(model_name("backbone")));
    cluster.assert_keeps(&probe);
    cluster.change(JobCommand::RemoveModel(model_name("probe")));
    cluster.assert_keeps(&[]);
}

#[test]
fn labels_and_the_files_of_a_replaced_model_go_with_their_last_job() {
    let mut cluster = Cluster::with_user_files();
    let old = files("old", "old");
    let new = files("new", "new");
    cluster.publish("m", &old);
    let labels = files("labels", "never used");
    let id = cluster.begin(&labels);
    let stored = cluster.node.state().catalog.newest(&labels[0]).expect("it is stored");
    let mut spec = JobSpec::new(model("m").key(), "x.png");
    spec.output.parameters = Some((&stored.blob).into());
    let submit = JobCommand::from(spec);
    let Reply::Submitted(job) = cluster.change(submit) else { panic!("the job was refused") };
    cluster.change(PublicationCommand::End(id));
    cluster.publish("m", &new);
    cluster.assert_keeps(&[&old, &new, &labels[..1]].concat());
    cluster.change(JobCommand::Control { job, control: JobControl::Cancel });
    cluster.node.ctx.propose(None, JobCommand::Completed { job, at: WallTime(0), summary: None });
    cluster.handle(NodeEvent::Timeout);
    cluster.assert_keeps(&new);
}

#[test]
fn a_publication_keeps_its_files_whatever_other_clients_do() {
    let mut cluster = Cluster::with_user_files();
    let shared = files("manifest", "weights");
    cluster.publish("removed", &shared);
    let slow = cluster.begin(&shared);
    let failing = cluster.begin(&shared);
    cluster.change(JobCommand::RemoveModel(model_name("removed")));
    cluster.change(PublicationCommand::End(failing));
    cluster.restart();
    cluster.finish(slow, "slow", &shared);
    cluster.assert_keeps(&shared);
}

#[test]
fn all_versions_of_an_abandoned_publication_are_deleted_after_its_deadline() {
    let mut cluster = Cluster::with_user_files();
    let abandoned = files("manifest", "weights");
    cluster.begin(&abandoned);
    cluster.restart();
    cluster.run(PUBLICATION_TTL - Duration::from_secs(60));
    cluster.assert_keeps(&abandoned);
    cluster.put(&abandoned[1]);
    cluster.run(Duration::from_secs(60));
    cluster.assert_keeps(&[]);
}

#[test]
fn only_a_publication_in_progress_can_add_a_model_file() {
    let mut cluster = Cluster::with_user_files();
    let late = files("manifest", "weights");
    let refused = Reply::Refused(Refusal::Reserved(late[1].clone()));
    assert_eq!(cluster.request(put_begin(late[1].as_str())), refused);
    let id = cluster.begin(&late);
    let uploaded = cluster.upload(&late[1]);
    // The put is validated before the end of its publication is applied, and follows it in the log.
    cluster.node.ctx.propose(None, PublicationCommand::End(id));
    let reply = cluster.change(CatalogCommand::Put(vec![uploaded]));
    assert!(matches!(reply, Reply::Located(_)), "{reply:?}");
    cluster.assert_keeps(&[]);
}
