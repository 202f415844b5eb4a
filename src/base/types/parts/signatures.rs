//! Strips the signature from a presigned URL, so that signing it again does not make it a new
//! input.

use crate::source::address::is_url;

/// The query parameters of each signing scheme, in lower case. A scheme applies only if its first
/// parameter is present, because a name such as `se` may select the image on another server. A
/// final `*` matches any suffix.
const SCHEMES: [&str; 6] = [
    // S3 and GCS, version 4.
    "x-amz-signature x-amz-* x-id",
    "x-goog-signature x-goog-*",
    // S3 and GCS, version 2, and CloudFront.
    "awsaccesskeyid signature expires x-amz-*",
    "googleaccessid signature expires",
    "key-pair-id signature expires policy",
    // Azure's shared access signatures.
    "sig sv ss srt sr sp st se si sip spr sdd ses skoid sktid skt ske sks skv skdutid saoid suoid \
     sduoid scid",
];

/// Returns `address` without the parameters that sign it.
pub fn without_signature(address: &str) -> String {
    if !is_url(address) {
        return address.into();
    }
    let Some((path, query)) = address.split_once('?') else { return address.into() };
    let mut parameters = Vec::from_iter(query.split('&'));
    for scheme in SCHEMES {
        let names = Vec::from_iter(scheme.split(' '));
        let mut unsigned = parameters.clone();
        unsigned.retain(|parameter| !names.iter().any(|name| is_named(parameter, name)));
        // Azure's `sig` counts only together with another parameter of its scheme, because a lone
        // `?sig=7` may be the number of an image.
        let is_signed = parameters.iter().any(|parameter| is_named(parameter, names[0]))
            && (names[0] != "sig" || unsigned.len() + 1 < parameters.len());
        if is_signed {
            parameters = unsigned;
        }
    }
    if parameters.is_empty() { path.into() } else { format!("{path}?{}", parameters.join("&")) }
}

fn is_named(parameter: &str, pattern: &str) -> bool {
    let name = parameter.split('=').next().unwrap_or_default();
    match pattern.strip_suffix('*') {
        Some(prefix) => name.get(..prefix.len()).unwrap_or_default().eq_ignore_ascii_case(prefix),
        None => name.eq_ignore_ascii_case(pattern),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_parameters_of_a_signature_are_dropped() {
        for (query, rest) in [
            ("?X-Amz-Date=1&versionId=7&X-Amz-Signature=a&X-Amz-Security-Token=b", "?versionId=7"),
            ("?X-Goog-Expires=9&x-goog-signature=a&generation=3", "?generation=3"),
            ("?AWSAccessKeyId=a&Signature=b&Expires=1", ""),
            ("?GoogleAccessId=a&Expires=1&Signature=b", ""),
            ("?sp=r&st=1&se=2&sv=3&sr=b&sig=a&snapshot=4", "?snapshot=4"),
            ("?se=2&sp=1&Expires=3", "?se=2&sp=1&Expires=3"),
            ("?sig=7", "?sig=7"),
        ] {
            let url = |query| format!("https://host/a.jpg{query}");
            assert_eq!(without_signature(&url(query)), url(rest));
        }
        assert_eq!(without_signature("/a?sig=1&se=2"), "/a?sig=1&se=2");
    }
}
