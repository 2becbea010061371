//! Interprets the responses of S3 services, which differ in their XML and in the statuses of their errors (BAK-25).

use std::time::Duration;

use roxmltree::{Document, Node};
use ureq::http::HeaderMap;

use crate::Id;
use crate::store::Folder;

/// Why one attempt at a request failed.
#[derive(Debug)]
pub(super) struct Failure {
    /// The standard HTTP status for the cause, if there was a response.
    pub(super) status: Option<u16>,
    pub(super) reason: String,
    /// The least time to wait before another attempt; `None` if that would fail too.
    pub(super) retry_after: Option<Duration>,
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Self {
        let tls = match &error {
            ureq::Error::Io(error) => error.get_ref().and_then(|inner| inner.downcast_ref()),
            ureq::Error::Rustls(error) => Some(error),
            _ => None,
        };
        let (reason, retry_after) = match tls {
            Some(tls @ rustls::Error::InvalidCertificate(_)) => (
                format!("{tls}; a private CA must be in the trust store of every node"),
                None,
            ),
            Some(tls @ rustls::Error::InvalidMessage(_)) => (
                format!("{tls}; the server may not use HTTPS on this port"),
                Some(Duration::ZERO),
            ),
            _ => (error.to_string(), Some(Duration::ZERO)),
        };
        Self {
            status: None,
            reason,
            retry_after,
        }
    }
}

/// The content of a response; `None` if the object does not exist.
pub(super) fn interpret(
    status: u16,
    headers: &HeaderMap,
    body: Vec<u8>,
) -> Result<Option<Vec<u8>>, Failure> {
    if (200..300).contains(&status) {
        return Ok(Some(body));
    }
    let code = element(&body, "Code");
    let standard = match (status, code.as_str()) {
        // The range begins past the end of the object.
        (416, _) => return Ok(Some(Vec::new())),
        // Any other 404 is about the bucket or from a proxy, and must not pass for lost data.
        (404, "NoSuchKey") => return Ok(None),
        (
            _,
            "ExpiredToken"
            | "InvalidToken"
            | "InvalidTokenId"
            | "TokenRefreshRequired"
            | "InvalidAccessKeyId"
            | "SignatureDoesNotMatch",
        ) => 401,
        (_, "AccessDenied" | "ObjectLockedByBucketPolicy" | "RetentionPolicyNotMet") => 403,
        // The upload stalled, or was damaged on its way.
        (_, "RequestTimeout" | "IncompleteBody" | "BadDigest") => 408,
        (_, "SlowDown" | "OperationAborted") => 503,
        (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded" | "XMinioStorageFull") => 507,
        _ => status,
    };
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let mut reason = format!("HTTP {status} {code} {}", element(&body, "Message"))
        .trim_end()
        .to_owned();
    if let (301 | 307 | 400, Some(region)) = (standard, header("x-amz-bucket-region")) {
        reason += &format!(" (the bucket is in region {region:.64})");
    }
    let seconds = header("retry-after").and_then(|text| text.parse().ok());
    let is_transient = matches!(standard, 408 | 429 | 499 | 500 | 502..=504 | 520..=530);
    Err(Failure {
        status: Some(standard),
        reason,
        retry_after: is_transient.then(|| Duration::from_secs(seconds.unwrap_or(0))),
    })
}

/// The text of an element of an error response, shortened to fit into a message. A proxy's error page is not XML.
fn element(body: &[u8], name: &str) -> String {
    let body = String::from_utf8_lossy(&body[..body.len().min(4096)]);
    let text = body
        .split_once(&format!("<{name}>"))
        .and_then(|(_, rest)| rest.split('<').next());
    text.unwrap_or_default()
        .chars()
        .filter(|c| !c.is_control())
        .take(200)
        .collect()
}

/// A page of a listing.
pub(super) struct Page {
    pub(super) files: Vec<(Id, u64)>,
    /// The continuation token, unless this is the last page.
    pub(super) next: Option<String>,
}

impl Page {
    /// Accepts any XML namespace. A prune relies on a complete listing, so whatever may be incomplete is an error.
    pub(super) fn parse(body: &[u8], folder: Folder) -> Result<Self, &'static str> {
        const INVALID: &str = "the response is not an S3 listing";
        let body = String::from_utf8_lossy(body);
        let document = Document::parse(body.trim_start()).map_err(|_| INVALID)?;
        let root = document.root_element();
        if root.tag_name().name() != "ListBucketResult" {
            return Err(INVALID);
        }
        let mut files = Vec::new();
        for object in root
            .children()
            .filter(|node| node.tag_name().name() == "Contents")
        {
            // Below the prefix, only slashes can be encoded.
            let key = text(object, "Key")
                .ok_or(INVALID)?
                .replace("%2F", "/")
                .replace("%2f", "/");
            if let Some(Ok(id)) = key.rsplit('/').next().map(str::parse)
                && key.ends_with(&folder.path(id))
            {
                let size = text(object, "Size").map_or(Ok(u64::MAX), str::parse);
                files.push((id, size.map_err(|_| INVALID)?));
            }
        }
        let next = match (
            text(root, "IsTruncated"),
            text(root, "NextContinuationToken"),
        ) {
            (Some("false" | "0"), _) | (None, None) => None,
            (_, Some(token)) => Some(token.to_owned()),
            (Some(_), None) => {
                return Err("the listing is incomplete; the server must support ListObjectsV2");
            }
        };
        Ok(Self { files, next })
    }
}

fn text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = parent
        .children()
        .find(|node| node.tag_name().name() == name)?;
    child.text().map(str::trim).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_of_a_service_has_its_standard_status_and_is_retried_only_if_that_can_help() {
        for (status, code, standard, is_retried) in [
            (400, "RequestTimeout", 408, true),
            (400, "BadDigest", 408, true),
            (409, "OperationAborted", 503, true),
            (429, "", 429, true),
            (500, "InternalError", 500, true),
            (503, "SlowDown", 503, true),
            (524, "", 524, true),
            (400, "ExpiredToken", 401, false),
            (403, "InvalidAccessKeyId", 401, false),
            (403, "AccessDenied", 403, false),
            (409, "ObjectLockedByBucketPolicy", 403, false),
            (400, "XMinioAdminBucketQuotaExceeded", 507, false),
            (403, "QuotaExceeded", 507, false),
            (301, "PermanentRedirect", 301, false),
            (404, "NoSuchBucket", 404, false),
            (404, "", 404, false),
            (501, "NotImplemented", 501, false),
        ] {
            let body = format!("<Error><Code>{code}</Code></Error>").into_bytes();
            let found = interpret(status, &HeaderMap::new(), body).unwrap_err();
            assert_eq!(
                (found.status, found.retry_after.is_some()),
                (Some(standard), is_retried),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_listing_is_read_in_any_dialect_and_never_ends_early() {
        let parse = |xml: &str| {
            Page::parse(xml.as_bytes(), Folder::Index)
                .map(|page| (page.files, page.next))
                .ok()
        };
        let id = Id::of(b"");
        let keys = [format!("a+b/index/{id}"), format!("a+b%2Findex%2F{id}")];
        let spaces = [
            "",
            r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#,
            " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
        ];
        for (space, key) in spaces.iter().zip(keys.iter().cycle()) {
            for (is_truncated, token, next) in [
                ("false", "", Some(None)),
                ("false", "t", Some(None)),
                ("true", "a&amp;b", Some(Some("a&b"))),
                ("true", "", None),
            ] {
                let xml = format!(
                    "<ListBucketResult{space}><Contents><Key>{key}</Key><Size>7</Size></Contents>\
                     <Contents><Key>a+b/index/</Key></Contents><Contents><Key>a+b/index/keys/{id}</Key></Contents>\
                     <IsTruncated>{is_truncated}</IsTruncated><NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
                );
                assert_eq!(
                    parse(&xml),
                    next.map(|next| (vec![(id, 7)], next.map(String::from))),
                    "{xml}"
                );
                assert!((0..xml.len()).all(|end| parse(&xml[..end]).is_none()));
            }
        }
        assert_eq!(parse("<html></html>"), None);
    }
}
