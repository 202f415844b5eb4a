//! Errors with advice for addresses whose scheme dlc does not support, such as `gs://`.

use crate::source::address::is_in_bucket;

/// Why an address is neither a path nor in an S3 bucket. No message repeats the address, which may
/// hold a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SchemeError {
    /// Google Cloud Storage.
    #[error(
        "{0}:// is not supported: write s3://BUCKET/PREFIX, with an HMAC key and \
         AWS_ENDPOINT_URL=https://storage.googleapis.com, or mount the bucket with gcsfuse"
    )]
    Google(String),
    /// Azure Blob Storage or Data Lake.
    #[error(
        "{0}:// is not supported: mount the container with blobfuse2, or copy the files with \
         azcopy, and use the local path"
    )]
    Azure(String),
    /// The Hugging Face Hub.
    #[error(
        "hf:// is not supported: use a local path. `hf download OWNER/NAME --repo-type dataset` \
         fetches a dataset and prints its directory, and `hf upload` publishes a table"
    )]
    Hub,
    /// Another name for S3, or a store that speaks its protocol.
    #[error(
        "{0}:// is not supported: write s3://BUCKET/PREFIX, and set AWS_ENDPOINT_URL if the store \
         is not AWS"
    )]
    LikeS3(String),
    /// A `file://` URI was given instead of a plain path.
    #[error("file:// is not supported here: write the path without it")]
    File,
    /// The address is a web URL, which is supported only as an entry in a list of images.
    #[error(
        "a URL is supported only as the entry of a list of images: download a shard or a list \
         first, and use a local path or s3://BUCKET/PREFIX"
    )]
    Web,
    /// Any other scheme.
    #[error(
        "{0}:// is not supported: mount or copy the files, and use a local path or \
         s3://BUCKET/PREFIX"
    )]
    Unknown(String),
}

/// Checks that `address` is a path, a name, or in an S3 bucket.
///
/// # Errors
/// The address has a scheme other than `s3://`.
pub fn check_scheme(address: &str) -> Result<(), SchemeError> {
    let scheme = address.split_once("://").unwrap_or_default().0;
    // Errors quote the scheme. In an address such as `host?sig=1&next=gs://b`, the text before
    // `://` is not a scheme, and may contain a secret.
    let is_scheme =
        scheme.chars().all(|letter| letter.is_alphanumeric() || "+-._".contains(letter));
    if scheme.is_empty() || !is_scheme || is_in_bucket(address) {
        return Ok(());
    }
    Err(match scheme.to_ascii_lowercase().as_str() {
        "gs" | "gcs" => SchemeError::Google(scheme.into()),
        "abfs" | "abfss" | "adl" | "az" | "azure" | "wasb" | "wasbs" => {
            SchemeError::Azure(scheme.into())
        }
        "hf" => SchemeError::Hub,
        "b2" | "cos" | "oss" | "r2" | "s3" | "s3a" | "s3n" => SchemeError::LikeS3(scheme.into()),
        "file" => SchemeError::File,
        "http" | "https" => SchemeError::Web,
        _ => SchemeError::Unknown(scheme.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_schemes_get_advice_that_omits_the_address() {
        for (scheme, advice) in
            [("GS", "gcsfuse"), ("abfss", "blobfuse2"), ("hf", "hf download"), ("hdfs", "mount")]
        {
            let message = check_scheme(&format!("{scheme}://secret@b/a")).unwrap_err().to_string();
            assert!(message.contains(advice) && !message.contains("secret"), "{message}");
        }
        for address in ["s3://b/a", "photos", "12:30/a", "./gs://b", "host?sig=1&next=gs://b"] {
            assert_eq!(check_scheme(address), Ok(()));
        }
    }
}
