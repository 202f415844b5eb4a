//! Joins the models of one job into a single *composite* model.
//!
//! `--each-box` makes a chain, and `--also` makes a bundle, whose first model may be a chain. The
//! composite [manifest](dlc_model::manifest) contains the other manifests, and the composite model
//! refers to their weights files. So the cluster loads and schedules it like any other model, and
//! stores no weights for it.
//!
//! The manifest's field `source` has the fingerprints by which a table detects a change of model.

use std::error::Error;

use dlc_import::{ImportError, PrepareError, identity};
use dlc_messages::client::PublishedModel;
use dlc_model::manifest::{Bundle, ExtraModel, Manifest, SecondModel};
use dlc_model::postprocess;
use dlc_model::postprocess::{OutputRequest, RequestError, extras};
use dlc_types::model::{ModelOrigin, ModelSlot, OutputKind};
use dlc_types::{Digest, ModelName};

use super::stored::ModelContent;
use super::{IfTaken, ModelCopy, RegistryError, identify, publish, published, read_manifest};
use crate::{Client, ClientError};

/// The models of one job. `M` is a model's name before resolution, and the model itself afterwards.
pub struct JobModels<M> {
    /// The job's first model, as opposed to the models of `--each-box` and `--also`.
    pub first: M,
    /// The model that runs on each box of the first model.
    pub each_box: Option<M>,
    /// The name of each extra column, and the model that fills it.
    pub also: Vec<(String, M)>,
}

/// One of the models that make up a composite model, with the size of its weights in place of the
/// weights themselves.
struct Member {
    manifest: Manifest,
    origin: ModelOrigin,
    weights_bytes: usize,
}

impl<M> JobModels<M> {
    /// Iterates over the models in the order of their weights files.
    pub fn iter(&self) -> impl Iterator<Item = &M> {
        let extras = self.also.iter().map(|(_, model)| model);
        std::iter::once(&self.first).chain(&self.each_box).chain(extras)
    }

    /// Converts each model, in the order of their weights files.
    fn try_map<T, E>(
        &self,
        mut convert: impl FnMut(&M, ModelSlot) -> Result<T, E>,
    ) -> Result<JobModels<T>, E> {
        let first = convert(&self.first, ModelSlot::First)?;
        let each_box =
            self.each_box.as_ref().map(|model| convert(model, ModelSlot::EachBox)).transpose()?;
        let mut also = Vec::new();
        for (column, model) in &self.also {
            also.push((column.clone(), convert(model, ModelSlot::Also(column.clone()))?));
        }
        Ok(JobModels { first, each_box, also })
    }
}

impl JobModels<String> {
    /// Calls `find` with each model's name, its role in the job (first, `--each-box` or `--also`),
    /// and the part of `request` that concerns it.
    ///
    /// # Errors
    /// The name of a column is unusable, or `find` fails.
    pub fn find<T>(
        &self,
        request: &OutputRequest,
        mut find: impl FnMut(&str, &ModelSlot, &OutputRequest) -> Result<T, ClientError>,
    ) -> Result<JobModels<T>, ClientError> {
        // Finding a model can take minutes, so check the column names first.
        let columns = Vec::from_iter(self.also.iter().map(|(column, _)| column.as_str()));
        extras::check_names(&columns, &[]).map_err(RegistryError::Column)?;
        let [for_detector, for_boxes] = request.split();
        self.try_map(|name, slot| match &slot {
            ModelSlot::First if self.each_box.is_none() => find(name, &slot, request),
            ModelSlot::First => find(name, &slot, &for_detector),
            ModelSlot::EachBox => find(name, &slot, &for_boxes),
            ModelSlot::Also(column) => match find(name, &slot, &OutputRequest::default()) {
                Err(ClientError::Import(
                    cause @ ImportError::Onnx { cause: PrepareError::Task(_), .. },
                )) => Err(needs_options(column, cause).into()),
                result => result,
            },
        })
    }
}

impl<M> JobModels<Option<M>> {
    /// Returns the models, or `None` if any of them is missing.
    pub fn transpose(self) -> Option<JobModels<M>> {
        let also = self.also.into_iter().map(|(column, model)| Some((column, model?)));
        let each_box = match self.each_box {
            Some(model) => Some(model?),
            None => None,
        };
        Some(JobModels { first: self.first?, each_box, also: also.collect::<Option<_>>()? })
    }
}

impl JobModels<PublishedModel> {
    /// Returns the composite model that runs all the job's models, and stores it in the cluster if
    /// necessary. A single model is returned unchanged.
    ///
    /// # Errors
    /// The models cannot be joined, or their files cannot be read or stored.
    pub fn publish(self, client: &mut Client) -> Result<PublishedModel, ClientError> {
        if self.iter().count() == 1 {
            return Ok(self.first);
        }
        let (mut manifest, origin) = self.try_map(|model, _| read_member(client, model))?.join()?;
        manifest.name = self.name(&manifest)?;
        // The manifest has the digests of all files, so it identifies the composite model.
        let digest = Digest::of(&manifest.to_bytes());
        let mut models = published(client)?.into_iter();
        if let Some(existing) = models.find(|entry| entry.manifest.blob.digest == digest) {
            return Ok(existing);
        }
        let mut files = Vec::new();
        for model in self.iter() {
            files.extend(model.files().all_weights().cloned());
        }
        let first = ModelContent::Stored(files.remove(0));
        publish(client, &manifest, first, files, origin, IfTaken::Replace)
    }

    /// Returns a name for the composite model. The name includes the digest of the `joined`
    /// manifest, so publishing only ever replaces an identical model.
    fn name(&self, joined: &Manifest) -> Result<ModelName, ClientError> {
        let digest = Digest::of(&joined.to_bytes()).to_string();
        let names = Vec::from_iter(self.iter().map(|entry| entry.model.name.as_str()));
        let name = match names[..] {
            [first, second] => format!("{first:.26}-{second:.26}-{digest:.8}"),
            _ => format!("{:.40}-and-{}-more-{digest:.8}", names[0], names.len() - 1),
        };
        Ok(ModelName::new(&name)?)
    }
}

fn read_member(client: &mut Client, model: &PublishedModel) -> Result<Member, ClientError> {
    let mut manifest = read_manifest(client, model)?;
    manifest.source = identify(client, model)?;
    // A composite manifest already has the right digest, which covers only its first model's
    // weights.
    if !manifest.is_composite() {
        manifest.digest = Some(model.weights.blob.digest.to_string());
    }
    let weights_bytes = model.files().weights_bytes() as usize;
    Ok(Member { manifest, origin: model.model.origin.clone(), weights_bytes })
}

impl JobModels<ModelCopy> {
    /// Joins the job's models into a composite model on this machine. A single model is returned
    /// unchanged.
    ///
    /// # Errors
    /// The models cannot be joined.
    pub fn into_copy(self) -> Result<ModelCopy, ClientError> {
        if self.iter().count() == 1 {
            return Ok(self.first);
        }
        let members = self.try_map(|ModelCopy { manifest, weights, origin }, _| {
            let weights_bytes = weights.iter().map(|file| file.bytes() as usize).sum();
            Ok::<_, ClientError>(Member {
                manifest: manifest.clone(),
                origin: origin.clone(),
                weights_bytes,
            })
        });
        let (manifest, origin) = members?.join()?;
        let weights = self.iter().flat_map(|model| model.weights.clone()).collect();
        Ok(ModelCopy { manifest, weights, origin })
    }
}

impl JobModels<Member> {
    /// Returns the manifest and the origin of the composite model, which has the first model's
    /// name.
    fn join(self) -> Result<(Manifest, ModelOrigin), RegistryError> {
        let Member { mut manifest, origin: first_origin, weights_bytes: mut offset } = self.first;
        if manifest.bundle.is_some() {
            return Err(refusal(&manifest, RequestError::Composite));
        }
        let mut command = manifest.name.to_string();
        if let Some(Member { manifest: second, origin, weights_bytes }) = self.each_box {
            command += &format!(" --each-box {}", second.name);
            manifest = chain(manifest, SecondModel { offset, origin, manifest: second })?;
            offset += weights_bytes;
        }
        let mut extras = Vec::new();
        for (column, Member { manifest: mut extra, weights_bytes, .. }) in self.also {
            postprocess::resolve_for_extra(&extra).map_err(|cause| match cause {
                RequestError::Composite => refusal(&extra, cause),
                _ => needs_options(&column, refusal(&extra, cause)),
            })?;
            command += &format!(" --also {column}={}", extra.name);
            identity::add_extra(&mut manifest.source, &column, std::mem::take(&mut extra.source));
            extras.push(ExtraModel { column, offset, manifest: extra });
            offset += weights_bytes;
        }
        if !extras.is_empty() {
            let first_name = manifest.name.clone();
            manifest.bundle = Some(Bundle { first_name, first_origin, extras }.into());
        }
        Ok((manifest, ModelOrigin::Composite(command)))
    }
}

/// Returns the manifest that runs `second` on each box of `detector`.
fn chain(detector: Manifest, mut second: SecondModel) -> Result<Manifest, RegistryError> {
    if detector.each_box.is_some() {
        return Err(refusal(&detector, RequestError::ThirdStage));
    }
    if detector.detector.is_none() {
        let cause = RequestError::Option { task: detector.task, option: "--each-box" };
        return Err(refusal(&detector, cause));
    }
    let task = second.manifest.task;
    if task == OutputKind::Detection || task.has_map() {
        return Err(refusal(&second.manifest, RequestError::CropTask(task)));
    }
    if second.manifest.is_composite() {
        return Err(refusal(&second.manifest, RequestError::Composite));
    }
    let source = identity::of_chain(detector.source, std::mem::take(&mut second.manifest.source));
    Ok(Manifest { task: OutputKind::Detection, source, each_box: Some(second.into()), ..detector })
}

/// Adds to a refusal of the extra model of `column` that the options which it advises do not apply.
fn needs_options(column: &str, cause: impl Error + Send + Sync + 'static) -> RegistryError {
    RegistryError::ExtraModel { column: column.into(), cause: Box::new(cause) }
}

fn refusal(model: &Manifest, cause: RequestError) -> RegistryError {
    RegistryError::Request { model: model.name.clone(), cause }
}
