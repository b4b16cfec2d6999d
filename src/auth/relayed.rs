//! Recognizes requests that an API server has passed on, and that have come back to its cluster.
//!
//! Requests to kubelets and aggregated API servers carry a client certificate of the API server. Users who can write the
//! address of a node or a service can direct them to any replica. There, the certificate would give them its permissions, or
//! turn an impersonated user into a real one. So each of these requests has a header with a hash of the certificate and
//! the cluster's id, and the cluster refuses it. Other clients can still use the same certificate, and other clusters can still
//! be aggregated API servers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use kontiki_pki::Pair;
use kontiki_pki::pem;
use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};

const RELAYED_WITH: HeaderName = HeaderName::from_static("kontiki-relayed-with");

/// Marks a request that is sent with this client certificate. It must be the last change of the headers, because a client can
/// have others removed by naming them in `Connection`.
pub fn mark(headers: &mut HeaderMap, cluster: u64, client: &Pair) {
    // Without a valid certificate, no request can be sent.
    if let Some(value) =
        pem::chain(&client.certificate).first().and_then(|certificate| fingerprint(cluster, certificate))
    {
        headers.insert(RELAYED_WITH, value);
    }
}

/// Whether a replica of this cluster has sent the request with this client certificate.
pub fn is_marked(headers: &HeaderMap, cluster: u64, client: &CertificateDer<'_>) -> bool {
    headers.get(RELAYED_WITH).is_some_and(|value| fingerprint(cluster, client).as_ref() == Some(value))
}

fn fingerprint(cluster: u64, certificate: &CertificateDer<'_>) -> Option<HeaderValue> {
    STANDARD.encode(Sha256::new_with_prefix(cluster.to_be_bytes()).chain_update(certificate).finalize()).try_into().ok()
}
