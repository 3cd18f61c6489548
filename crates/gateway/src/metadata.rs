//! Converts the headers of an HTTP request into gRPC metadata.

use base64::Engine;
use http::{HeaderMap, HeaderName, HeaderValue, header};

/// Prefix of headers that grpc-gateway passes on as metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Returns the metadata of a call for an HTTP request with `headers`.
///
/// It follows grpc-gateway: `Grpc-Metadata-X: v` becomes `x: v`, and `Authorization` keeps its
/// name. Names that gRPC reserves are left out.
pub(crate) fn from_headers(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for value in headers.get_all(header::AUTHORIZATION) {
        metadata.append(header::AUTHORIZATION, value.clone());
    }
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX) else {
            continue;
        };
        let Ok(name) = HeaderName::from_bytes(name.as_bytes()) else {
            continue;
        };
        if is_reserved(&name) || !is_valid_value(&name, value) {
            tracing::debug!(%name, "ignored an HTTP header that is not valid gRPC metadata");
            continue;
        }
        metadata.append(name, value.clone());
    }
    metadata
}

/// Returns true for names that gRPC or HTTP/2 use themselves.
fn is_reserved(name: &HeaderName) -> bool {
    let transport_headers = [
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::CONTENT_TYPE,
        header::HOST,
        header::TE,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    name.as_str().starts_with("grpc-") || transport_headers.contains(name)
}

/// Returns true if gRPC allows this value for metadata with this name.
fn is_valid_value(name: &HeaderName, value: &HeaderValue) -> bool {
    if name.as_str().ends_with("-bin") {
        let padded_base64 = base64::engine::general_purpose::STANDARD;
        let unpadded_base64 = base64::engine::general_purpose::STANDARD_NO_PAD;
        return padded_base64.decode(value).is_ok() || unpadded_base64.decode(value).is_ok();
    }
    value.as_bytes().iter().all(|byte| (0x20..=0x7e).contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(rows: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in rows {
            let name = HeaderName::from_bytes(name.as_bytes()).expect("a header name");
            headers.append(name, HeaderValue::from_str(value).expect("a header value"));
        }
        headers
    }

    #[test]
    fn passes_on_metadata_only() {
        let passed_on = from_headers(&headers(&[
            ("authorization", "token"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1S"),
            ("grpc-metadata-content-type", "text/plain"),
            ("grpc-metadata-blob-bin", "not base64!"),
            ("cookie", "no"),
        ]));
        let want = headers(&[("authorization", "token"), ("hasleader", "true")]);
        assert_eq!(passed_on, want);
    }
}
