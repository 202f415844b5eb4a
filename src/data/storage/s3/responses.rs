//! Interprets the responses of a store: pages of a listing, and errors.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

/// The error codes that concern the credentials, whatever was requested.
const CREDENTIAL_CODES: [&str; 7] = [
    "AuthorizationQueryParametersError",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "InvalidTokenId",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
];

/// The maximum number of tags in an XML document. The parser needs 20 times as much memory for an
/// empty element as it takes in the text. A page of 1,000 objects has about 20,000 tags.
const TAGS_MAX: usize = 500_000;
/// The maximum number of attributes in an XML document. The parser's time is quadratic in the
/// number of attributes, and in that of namespaces.
const ATTRIBUTES_MAX: usize = 10_000;
const NAMESPACES_MAX: usize = 100;

pub(crate) struct ListedObject {
    pub(crate) key: String,
    pub(crate) bytes: u64,
    pub(crate) etag: String,
}

pub(crate) struct ObjectPage {
    /// The listed objects. A page may be empty although more pages follow.
    pub(crate) objects: Vec<ListedObject>,
    pub(crate) is_truncated: bool,
    /// The continuation token, which a faulty store omits.
    pub(crate) token: Option<String>,
}

/// The header `Content-Range`, which says which bytes of an object a response has.
pub(crate) struct ContentRange {
    pub(crate) start: u64,
    /// The offset after the last byte.
    pub(crate) end: u64,
    /// The size of the whole object, if the store says it.
    pub(crate) size: Option<u64>,
}

impl ContentRange {
    /// Parses `bytes FIRST-LAST/SIZE`.
    pub(crate) fn parse(text: &str) -> Option<ContentRange> {
        let (first, rest) = text.strip_prefix("bytes ")?.split_once('-')?;
        let (last, size) = rest.split_once('/')?;
        let end = last.parse::<u64>().ok()?.checked_add(1)?;
        Some(ContentRange { start: first.parse().ok()?, end, size: size.parse().ok() })
    }
}

/// Parses untrusted XML. Returns `None` if `text` is malformed, declares entities, or exceeds a
/// limit.
pub(crate) fn parse_xml(text: &str) -> Option<Document<'_>> {
    let values = text.split('=').skip(1).filter(|rest| rest.trim_start().starts_with(['"', '\'']));
    if text.matches('<').count() > TAGS_MAX || values.count() > ATTRIBUTES_MAX {
        return None;
    }
    let mut namespaces = BTreeSet::new();
    for declaration in text.split_ascii_whitespace().filter(|word| word.starts_with("xmlns:")) {
        namespaces.insert(declaration.split('=').next());
        if namespaces.len() > NAMESPACES_MAX {
            return None;
        }
    }
    Document::parse(text).ok()
}

/// Parses a response to `ListObjectsV2`. Some faulty stores announce more pages (`IsTruncated`) but
/// omit the continuation token. Unlike the parser of `rusty_s3`, this parser accepts such a page.
pub(crate) fn parse_page(text: &str) -> Option<ObjectPage> {
    let document = parse_xml(text)?;
    let page =
        Some(document.root_element()).filter(|root| root.has_tag_name("ListBucketResult"))?;
    let is_encoded = find_text(page, "EncodingType") == Some("url");
    let token = find_text(page, "NextContinuationToken").filter(|token| !token.is_empty());
    let is_truncated = match find_text(page, "IsTruncated") {
        Some(value) => value.trim().to_lowercase().parse().ok()?,
        None => token.is_some(),
    };
    let mut objects = Vec::new();
    for node in page.children().filter(|node| node.has_tag_name("Contents")) {
        let key = find_text(node, "Key")?;
        let decoded = if is_encoded { decode_key(key) } else { None };
        objects.push(ListedObject {
            key: decoded.unwrap_or_else(|| key.into()),
            bytes: find_text(node, "Size")?.trim().parse().ok()?,
            etag: find_text(node, "ETag")?.into(),
        });
    }
    Some(ObjectPage { objects, is_truncated, token: token.map(String::from) })
}

/// Decodes a URL-encoded key. AWS and MinIO encode a space as `+`, like an HTML form.
fn decode_key(key: &str) -> Option<String> {
    Some(percent_decode_str(&key.replace('+', " ")).decode_utf8().ok()?.into())
}

/// Returns the text of the first element `name` below `parent`.
pub(crate) fn find_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let element = parent.descendants().find(|node| node.has_tag_name(name))?;
    Some(element.text().unwrap_or_default())
}

/// Extracts the code, such as `NoSuchKey`, from an AWS error response. The other fields are
/// ignored, because they may contain the access key or the signature.
pub(crate) fn error_code(body: &str) -> Option<String> {
    let document = parse_xml(body)?;
    find_text(document.root(), "Code").filter(|code| is_identifier(code)).map(String::from)
}

/// Extracts the region that an error response expects in a signature.
pub(crate) fn error_region(body: &str) -> Option<String> {
    find_text(parse_xml(body)?.root(), "Region").map(String::from)
}

/// Returns whether `text` can be a region, which becomes one label of a host's name.
pub(crate) fn is_region(text: &str) -> bool {
    is_identifier(text) && !text.is_empty() && !text.contains(['.', ':'])
}

/// Returns whether `body` is the complete response to a successful `CopyObject` request.
pub(crate) fn confirms_copy(body: &str) -> bool {
    // S3 sends whitespace during a long copy, to keep the connection alive.
    let Some(document) = parse_xml(body.trim_start()) else { return false };
    // Some compatible stores call the element `CopyObjectResponse`.
    document.root_element().tag_name().name().starts_with("CopyObjectRes")
}

/// Returns whether `text` looks like an error code or a region, and so is safe to show in a
/// message.
pub(crate) fn is_identifier(text: &str) -> bool {
    text.len() <= 48 && text.chars().all(|c| c.is_ascii_alphanumeric() || "-.:".contains(c))
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Action {
    List,
    Download,
    Write,
}

/// A response with an error status.
pub(crate) struct Refusal<'a> {
    pub(crate) action: Action,
    pub(crate) is_signed: bool,
    pub(crate) status: u16,
    pub(crate) code: &'a str,
    /// The bucket's region, if it is not the configured one.
    pub(crate) region: Option<&'a str>,
}

impl Refusal<'_> {
    /// Returns what the user should do. The advice names no object, because error rows are grouped
    /// by their message.
    pub(crate) fn advice(&self) -> String {
        if let (301 | 400, Some(region)) = (self.status, self.region) {
            return format!("it keeps naming another region, now {region}, so check the endpoint");
        }
        let advice = match (self.status, self.code) {
            (_, "NoSuchBucket") => "check the bucket's name",
            (_, "BadDigest") => {
                "the upload was damaged on its way, so check the network and any proxy"
            }
            (_, code) if self.action == Action::Download && !CREDENTIAL_CODES.contains(&code) => {
                self.advice_on_object()
            }
            (status, code) if is_full(status, code) => "it is full, so free some space",
            (405 | 501, _) | (_, "NotImplemented") if self.action == Action::Write => {
                "it must support conditional writes (If-None-Match) and copies, so update it"
            }
            (403, code) if self.action == Action::Write && !CREDENTIAL_CODES.contains(&code) => {
                "check this node's rights to s3:PutObject, s3:GetObject and s3:DeleteObject there"
            }
            (408 | 429 | 500.., _) | (400, "RequestTimeout") => {
                "it is overloaded or failing, so check its logs"
            }
            (400 | 401 | 403, _) if !self.is_signed => {
                "this node has no credentials, so give it a role, or set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY"
            }
            (400 | 401 | 403, _) => "check this node's AWS credentials, their rights and its clock",
            _ => "check this node's AWS_ENDPOINT_URL and AWS_REGION",
        };
        advice.into()
    }

    /// Returns the advice for a failed download. Its wording must make sense both if only this
    /// object fails and if all objects fail.
    fn advice_on_object(&self) -> &'static str {
        match (self.status, self.code) {
            (_, "InvalidObjectState") => "the object is archived, so restore it first",
            (_, code) if code.to_lowercase().starts_with("kms") => {
                "the object cannot be decrypted, so check its KMS key"
            }
            (400, "InvalidRequest") => {
                "the object is probably encrypted with a customer-provided key (SSE-C), so store a \
                 copy without that key"
            }
            (401 | 403, _) if !self.is_signed => {
                "this node sends unsigned requests, so make the object public, or give the node a \
                 role or an access key"
            }
            (401 | 403, _) => {
                "check the object's permissions, and this node's rights to s3:GetObject and, for an \
                 encrypted object, kms:Decrypt"
            }
            (429, _) | (503, "SlowDown") => "the store asks for fewer requests",
            (408 | 500.., _) => {
                "the store is overloaded or the object is damaged, so check the store's logs"
            }
            _ => "try to download the object with another S3 client",
        }
    }
}

/// Returns whether a response means that the store or the bucket is full.
pub(super) fn is_full(status: u16, code: &str) -> bool {
    status == 507 || code.contains("Quota")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costly_documents_are_refused() {
        let attributes = |prefix: &str, count: usize| {
            let attribute = |index| format!(" {prefix}{index} = 'u'");
            format!("<a{}/>", String::from_iter((0..count).map(attribute)))
        };
        let elements = |count| format!("<a>{}</a>", "<Key>day=1/a.png</Key>".repeat(count));
        for text in [attributes("n", 9), attributes("xmlns:n", 9), elements(2 * ATTRIBUTES_MAX)] {
            assert!(parse_xml(&text).is_some());
        }
        assert!(parse_xml(&attributes("n", ATTRIBUTES_MAX + 1)).is_none());
        assert!(parse_xml(&attributes("xmlns:n", NAMESPACES_MAX + 1)).is_none());
        assert!(parse_xml(&elements(TAGS_MAX / 2)).is_none());
        assert!(parse_xml("<!DOCTYPE a [<!ENTITY e 'e'>]><a>&e;</a>").is_none());
    }
}
