//! The trusted certificates that may sign others.
//!
//! webpki accepts the signatures of every trusted certificate for ever. Go's crypto/x509 requires that the certificate
//! belongs to a CA and is valid. Otherwise the owner of a trusted client or server certificate, or of a retired CA,
//! could become anybody.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Certificates of CAs, each with its validity period.
#[derive(Debug)]
pub struct Issuers(Vec<(CertificateDer<'static>, RangeInclusive<UnixTime>)>);

impl Issuers {
    pub fn among(trusted: &[CertificateDer<'static>]) -> Issuers {
        let issuer = |certificate: &CertificateDer<'static>| {
            let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
            // Only certificates of version 3 can say whether they belong to a CA.
            let is_authority = parsed.is_ca() || parsed.version() != X509Version::V3;
            let signs = parsed.key_usage().ok()?.is_none_or(|uses| uses.value.key_cert_sign());
            (is_authority && signs).then(|| (certificate.clone(), validity(&parsed)))
        };
        Issuers(trusted.iter().filter_map(issuer).collect())
    }

    fn valid(&self, now: UnixTime) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.0.iter().filter(move |(_, validity)| validity.contains(&now)).map(|(certificate, _)| certificate)
    }

    /// The trust anchors for webpki.
    pub fn roots(&self, now: UnixTime) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.valid(now).map(|certificate| CertificateDer::from(&certificate[..])));
        Arc::new(roots)
    }

    /// The next time at which one of the CAs expires.
    pub fn next_expiry(&self, now: UnixTime) -> Option<UnixTime> {
        self.0.iter().map(|(_, validity)| *validity.end()).filter(|end| *end >= now).min()
    }

    /// The validity period of a CA that has signed a certificate, but is not valid now.
    pub fn out_of_date(&self, certificate: &X509Certificate<'_>, now: UnixTime) -> Option<&RangeInclusive<UnixTime>> {
        let has_signed = |issuer: &CertificateDer<'_>| {
            X509Certificate::from_der(issuer)
                .is_ok_and(|(_, issuer)| certificate.verify_signature(Some(issuer.public_key())).is_ok())
        };
        let found = self.0.iter().find(|(issuer, validity)| !validity.contains(&now) && has_signed(issuer));
        found.map(|(_, validity)| validity)
    }

    /// Whether one of the CAs has signed a certificate directly. This is for certificates that webpki can't verify.
    pub fn have_signed(&self, certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
        // SHA-1 signatures can be forged.
        let algorithm = &certificate.signature_algorithm;
        let is_sha1 = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&algorithm.algorithm);
        if is_sha1 || *algorithm != certificate.tbs_certificate.signature {
            return false;
        }
        let has_names = !matches!(certificate.subject_alternative_name(), Ok(None));
        self.valid(now).flat_map(|issuer| X509Certificate::from_der(issuer)).any(|(_, issuer)| {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                // Only webpki can check name constraints.
                && (!has_names || matches!(issuer.name_constraints(), Ok(None)))
                && certificate.verify_signature(Some(issuer.public_key())).is_ok()
        })
    }
}

/// The period in which a certificate is valid.
pub fn validity(certificate: &X509Certificate<'_>) -> RangeInclusive<UnixTime> {
    let [begin, end] = [certificate.validity().not_before, certificate.validity().not_after].map(|time| {
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(time.timestamp().try_into().unwrap_or_default()))
    });
    begin..=end
}
