//! Counts the requests to a store as its provider does: each attempt, and each page of a listing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use object_store::client::HttpRequest;
use object_store::path::Path;

/// The kinds of requests that providers charge for at different prices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// An upload of an object or of a part of it.
    Put,
    /// A range read.
    Get,
    /// A request for the size of an object.
    Head,
    /// A deletion.
    Delete,
    /// One page of a listing.
    List,
}

impl RequestKind {
    /// All kinds.
    pub const ALL: [Self; 5] = [Self::Put, Self::Get, Self::Head, Self::Delete, Self::List];

    /// Returns the value of the label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Head => "head",
            Self::Delete => "delete",
            Self::List => "list",
        }
    }
}

/// The requests of a store since it was opened.
#[derive(Debug, Default)]
pub struct RequestCounters {
    requests: [AtomicU64; RequestKind::ALL.len()],
    /// Operations that have failed after their last attempt.
    pub failed: AtomicU64,
    /// Bytes in the bodies of the requests that the store has answered.
    pub sent_bytes: AtomicU64,
    /// Bytes in the bodies of successful responses.
    pub received_bytes: AtomicU64,
}

impl RequestCounters {
    /// Returns the number of started requests of a kind.
    pub fn requests(&self, kind: RequestKind) -> &AtomicU64 {
        &self.requests[kind as usize]
    }
}

pub(crate) fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}

/// The counters for the HTTP requests to one bucket.
#[derive(Clone, Debug)]
pub(crate) struct BucketCounters {
    pub(crate) bucket: String,
    pub(crate) counters: Arc<RequestCounters>,
}

impl BucketCounters {
    /// Returns the kind of a request to S3, GCS or Azure. Returns `None` if it does not concern the
    /// bucket, because the same clients also fetch the credentials.
    pub(crate) fn classify(&self, request: &HttpRequest) -> Option<RequestKind> {
        let uri = request.uri();
        // GCS takes its deletions at an address without the bucket.
        if uri.path().ends_with("/batch/storage/v1") {
            return Some(RequestKind::Delete);
        }

        let after_bucket = uri.host().and_then(|host| host.strip_prefix(self.bucket.as_str()));
        let is_in_host = after_bucket.is_some_and(|rest| rest.starts_with('.'));
        let is_in_path = Path::from_url_path(uri.path())
            .is_ok_and(|path| path.parts().any(|part| part.as_ref() == self.bucket));
        if !is_in_host && !is_in_path {
            return None;
        }

        let has = |wanted: &[&str]| {
            uri.query().unwrap_or_default().split('&').any(|pair| wanted.contains(&pair))
        };
        Some(match request.method().as_str() {
            "GET" if has(&["list-type=2", "comp=list"]) => RequestKind::List,
            "GET" => RequestKind::Get,
            "HEAD" => RequestKind::Head,
            "DELETE" => RequestKind::Delete,
            "POST" if has(&["delete", "delete=", "comp=batch"]) => RequestKind::Delete,
            _ => RequestKind::Put,
        })
    }
}

#[cfg(test)]
mod tests {
    use object_store::client::HttpRequestBody;

    use super::*;

    fn classify(line: &str) -> Option<&'static str> {
        let (method, url) = line.split_once(' ').unwrap();
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.parse().unwrap();
        *request.uri_mut() = url.parse().unwrap();
        let counters = BucketCounters { bucket: "my-data".to_owned(), counters: Arc::default() };
        counters.classify(&request).map(RequestKind::name)
    }

    #[test]
    fn requests_of_all_providers_have_their_kind() {
        for (line, kind) in [
            ("PUT https://s3.amazonaws.com/my-data/a", "put"),
            ("POST https://s3.amazonaws.com/my-data/a?uploads", "put"),
            ("GET https://my-data.s3.amazonaws.com/a", "get"),
            ("HEAD https://s3.amazonaws.com/my-data/a", "head"),
            ("GET https://s3.amazonaws.com/my-data?list-type=2&prefix=a", "list"),
            ("POST https://s3.amazonaws.com/my-data?delete", "delete"),
            ("GET https://storage.googleapis.com/my%2Ddata/a%2Fb", "get"),
            ("DELETE https://storage.googleapis.com/my%2Ddata/a", "delete"),
            ("POST https://storage.googleapis.com/batch/storage/v1", "delete"),
            ("GET https://x.blob.core.windows.net/my-data?restype=container&comp=list", "list"),
            ("POST https://x.blob.core.windows.net/my-data?restype=container&comp=batch", "delete"),
        ] {
            assert_eq!(classify(line), Some(kind), "{line}");
        }
    }

    #[test]
    fn requests_for_credentials_are_not_counted() {
        assert_eq!(classify("PUT http://169.254.169.254/latest/api/token"), None);
        assert_eq!(classify("POST https://sts.eu-west-1.amazonaws.com/?Action=AssumeRole"), None);
    }
}
