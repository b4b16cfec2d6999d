//! TLS servers with certificates of their own, and connections without verification.

use std::sync::Arc;

use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Accepts any certificate, because verification is not what these tests are about.
fn connector() -> TlsConnector {
    TlsConnector::from(Arc::new(kontiki_pki::tls::trusting(None).unwrap().with_no_client_auth()))
}

/// A server with a new certificate for `localhost`.
pub fn acceptor() -> TlsAcceptor {
    server().0
}

/// The same, with the certificate in PEM.
pub fn server() -> (TlsAcceptor, String) {
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = builder.with_single_cert(vec![cert.der().clone()], key.into()).unwrap();
    (TlsAcceptor::from(Arc::new(config)), cert.pem())
}

/// Connects to a server, whatever its certificate.
pub async fn connect(address: &str) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    handshake(stream).await
}

pub async fn handshake(stream: TcpStream) -> TlsStream<TcpStream> {
    connector().connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap()
}
