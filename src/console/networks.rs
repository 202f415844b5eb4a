//! The commands `train [MODEL]`, `models` and `models remove`.

use serde_json::json;

use super::{Answer, answer, tables};
use crate::client::networks::local::publish_local;
use crate::client::networks::{self, local_manifests, published};
use crate::client::{Client, ClientError};

/// Publishes the model `only` (a name or an alias), or all models.
pub fn train(client: &mut Client, only: Option<&str>) -> Result<Answer, ClientError> {
    let (published, skipped) = publish_local(client, only)?;
    if published.is_empty() {
        let why = format!("this node does not have {}", only.unwrap_or("any model"));
        return Err(ClientError::Other(why));
    }
    let mut text = String::from("Models are ready for inference");
    for (name, reason) in &skipped {
        text += &format!("\nskipped {name}: {reason}");
    }
    let published = published.iter().map(|it| {
        json!({ "name": it.model.name, "version": it.version, "digest": it.weights.blob.digest.to_string() })
    });
    let skipped = skipped.iter().map(|(name, _)| name);
    answer(
        text,
        json!({ "models": published.collect::<Vec<_>>(), "skipped": skipped.collect::<Vec<_>>() }),
    )
}

/// `models`: a table of the published networks.
pub fn list(client: &mut Client) -> Result<Answer, ClientError> {
    let models = published(client)?;
    let rows = models.iter().map(|it| {
        let labels = Some(it.model.labels).filter(|labels| *labels > 0);
        vec![
            it.model.name.clone(),
            labels.map_or_else(String::new, |labels| labels.to_string()),
            format!("{:.1}", it.weights.blob.bytes as f64 / 1e6),
            it.model.digest.to_string()[..12].into(),
            it.model.source.clone(),
        ]
    });
    let is_published = |name: &String| models.iter().any(|it| it.model.name == *name);
    let kept = local_manifests::names().into_iter().filter(|name| !is_published(name));
    let kept = kept.filter(|name| !networks::was_removed(client, name));
    let kept = kept.map(|name| {
        let source = "you have trained it: its first use publishes it".into();
        vec![name, String::new(), String::new(), String::new(), source]
    });
    let rows = rows.chain(kept);
    let table = tables::table(&["Name", "Labels", "MB", "Digest", "Source"], rows);
    let json = models.iter().map(|it| {
        json!({
            "name": it.model.name, "digest": it.model.digest.to_string(), "bytes": it.weights.blob.bytes,
            "source": it.model.source, "labels": it.model.labels,
        })
    });
    answer(table, json!({ "models": json.collect::<Vec<_>>() }))
}

/// `models remove`.
pub fn remove(client: &mut Client, name: &str) -> Result<Answer, ClientError> {
    networks::remove(client, name)?;
    answer(format!("{name} is removed. Jobs that have begun go on"), json!({ "removed": name }))
}
