//! Stores a [`Refusal`] in a snapshot as JSON, which names its variant. Refusals change with most
//! features, and that must not change the snapshot's format. For `#[serde(with)]`.

use dlc_messages::client::Refusal;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serializer};

pub(crate) fn serialize<S: Serializer>(refusal: &Refusal, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&serde_json::to_string(refusal).map_err(S::Error::custom)?)
}

/// Decodes a refusal from JSON. A variant that this release does not know becomes
/// [`Refusal::Failed`], so that a retry of the request is still refused.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Refusal, D::Error> {
    let json = String::deserialize(from)?;
    let unknown = |_| Refusal::Failed(format!("an earlier release refused this request: {json}"));
    Ok(serde_json::from_str(&json).unwrap_or_else(unknown))
}

#[cfg(test)]
mod tests {
    use dlc_types::{JobId, decode, encode};
    use serde::Serialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Outcome(#[serde(with = "super")] Refusal);

    #[test]
    fn a_refusal_is_stored_by_name() {
        let outcome = Outcome(Refusal::UnknownJob(JobId(7)));
        assert_eq!(encode(&outcome), encode(&r#"{"UnknownJob":7}"#));
        assert_eq!(decode::<Outcome>(&encode(&outcome)).unwrap(), outcome);
    }

    #[test]
    fn a_retired_refusal_stays_a_refusal() {
        let Outcome(refusal) = decode(&encode(&r#"{"Retired":7}"#)).unwrap();
        assert!(refusal.to_string().contains("Retired"), "{refusal}");
    }
}
