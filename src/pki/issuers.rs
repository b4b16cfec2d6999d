//! Trusted certificates, and the verification of chains that lead to them, by the rules of Go's crypto/x509.
//!
//! A trusted certificate needs no issuer. It signs others only if it belongs to a CA and is valid now. Otherwise the owner of a
//! trusted client or server certificate, or of a retired CA, could become anybody.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, OtherError, RootCertStore};
use x509_parser::prelude::X509Certificate;

use super::inventory::{KeyId, key_id};
use super::x509::{Certificate, Purpose, policies};

/// Maximum number of issuers that are tried for one chain, as in Go. Each may cost a signature check.
const MAX_CANDIDATES: usize = 100;

/// Trusted certificates, each with its validity period.
#[derive(Debug)]
pub struct Issuers(Vec<(Certificate, RangeInclusive<UnixTime>)>);

/// A reason to reject a certificate for which rustls has no error variant.
#[derive(thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

/// rustls prints this in its messages.
impl fmt::Debug for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub fn refuse(why: impl Into<String>) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(Rejection(why.into()))))
}

/// Parses the certificate of a peer.
pub fn parse(der: &[u8]) -> Result<Certificate, CertificateError> {
    Certificate::parse(der).map_err(|why| refuse(why.trim_start_matches("x509: ")))
}

impl Issuers {
    /// Certificates that can't be parsed are skipped.
    pub fn among(trusted: &[CertificateDer<'static>]) -> Issuers {
        let with_period = |certificate: Certificate| {
            let period = unix(certificate.not_before)..=unix(certificate.not_after);
            (certificate, period)
        };
        Issuers(trusted.iter().flat_map(|der| Certificate::parse(der)).map(with_period).collect())
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.0.iter().map(|(certificate, _)| certificate)
    }

    fn authorities(&self) -> impl Iterator<Item = &(Certificate, RangeInclusive<UnixTime>)> {
        self.0.iter().filter(|(certificate, _)| certificate.may_sign())
    }

    /// Verifies that a certificate is trusted, or is signed by a CA, directly or through some of `intermediates`.
    pub fn verify(
        &self,
        leaf: &Certificate,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        self.keys_of_chain(leaf, intermediates, purpose, now).map(drop)
    }

    /// Like [`Issuers::verify`], but returns the key IDs of the accepted chain, from the leaf to the root.
    #[doc(hidden)]
    pub fn keys_of_chain(
        &self,
        leaf: &Certificate,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Vec<KeyId>, CertificateError> {
        check_dates(leaf, now)?;
        if self.certificates().any(|trusted| trusted.der == leaf.der) {
            return check_chain(&[leaf], purpose, now).map(|()| vec![key_id(&leaf.key_info)]);
        }
        let intermediates: Vec<_> = intermediates.iter().map(|der| parse(der)).collect::<Result<_, _>>()?;
        let mut search = Search {
            trusted: self,
            intermediates: &intermediates,
            purpose,
            now,
            candidates: 0,
            keys: Vec::new(),
            error: CertificateError::UnknownIssuer,
        };
        if search.extend_to_root(&[leaf]) { Ok(search.keys) } else { Err(search.error) }
    }

    /// The next time at which one of the CAs expires.
    pub fn next_expiry(&self, now: UnixTime) -> Option<UnixTime> {
        self.authorities().map(|(_, validity)| *validity.end()).filter(|end| *end >= now).min()
    }

    /// The CAs that are valid now, as trust anchors for webpki.
    pub fn roots(&self, now: UnixTime) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        let valid = self.authorities().filter(|(_, validity)| validity.contains(&now));
        roots.add_parsable_certificates(valid.map(|(certificate, _)| CertificateDer::from(&certificate.der[..])));
        Arc::new(roots)
    }

    /// The validity period of a CA that has signed a certificate, but is not valid now.
    pub fn out_of_date(&self, certificate: &X509Certificate<'_>, now: UnixTime) -> Option<&RangeInclusive<UnixTime>> {
        self.periods_of_signers(certificate).find(|validity| !validity.contains(&now))
    }

    /// Whether one of the CAs has signed a certificate directly. Only [`Issuers::verify`] says whether it is valid.
    pub fn have_signed(&self, certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
        self.periods_of_signers(certificate).any(|validity| validity.contains(&now))
    }

    fn periods_of_signers(
        &self,
        signed: &X509Certificate<'_>,
    ) -> impl Iterator<Item = &RangeInclusive<UnixTime>> + use<'_> {
        let leaf = Certificate::parse(signed.as_raw()).ok();
        let has_signed = move |issuer: &Certificate| {
            leaf.as_ref().is_some_and(|leaf| leaf.issuer_name == issuer.subject_name && leaf.is_signed_by(issuer))
        };
        self.authorities().filter(move |(issuer, _)| has_signed(issuer)).map(|(_, validity)| validity)
    }
}

/// A depth-first search for a valid chain. It follows names. Signatures are checked from the trusted end, so no key is used
/// before a CA has vouched for it.
struct Search<'c> {
    trusted: &'c Issuers,
    intermediates: &'c [Certificate],
    purpose: Purpose,
    now: UnixTime,
    /// The number of issuers tried so far.
    candidates: usize,
    /// The key IDs of the accepted chain.
    keys: Vec<KeyId>,
    /// The first reason that says more than "unknown authority".
    error: CertificateError,
}

impl<'c> Search<'c> {
    /// Tries each possible issuer of the chain's last certificate. Returns whether that led to a valid chain.
    fn extend_to_root(&mut self, chain: &[&'c Certificate]) -> bool {
        let Some(last) = chain.last() else { return false };
        let roots = self.trusted.certificates().map(|root| (root, true));
        let all = roots.chain(self.intermediates.iter().map(|intermediate| (intermediate, false)));
        for (issuer, is_root) in all.filter(|(issuer, _)| issuer.subject_name == last.issuer_name) {
            self.candidates += 1;
            if self.candidates > MAX_CANDIDATES {
                return false;
            }
            let is_repeated = chain.iter().any(|other| {
                (&other.subject_name, &other.key_info, &other.extensions.names)
                    == (&issuer.subject_name, &issuer.key_info, &issuer.extensions.names)
            });
            if is_repeated || !issuer.may_sign() || !(is_root || issuer.extensions.is_authority) {
                continue;
            }
            let longer = [chain, &[issuer]].concat();
            let is_complete = if is_root { self.accepts(&longer) } else { self.extend_to_root(&longer) };
            if is_complete {
                return true;
            }
        }
        false
    }

    /// Validates a chain that ends in a trusted certificate, and records the outcome.
    fn accepts(&mut self, chain: &[&Certificate]) -> bool {
        let signed = chain.windows(2).rev().try_for_each(|pair| check_signature(pair[0], pair[1]));
        let Err(error) = signed.and_then(|()| check_chain(chain, self.purpose, self.now)) else {
            self.keys = chain.iter().map(|certificate| key_id(&certificate.key_info)).collect();
            return true;
        };
        if self.error == CertificateError::UnknownIssuer {
            self.error = error;
        }
        false
    }
}

fn check_signature(certificate: &Certificate, issuer: &Certificate) -> Result<(), CertificateError> {
    if let Some(why) = issuer.key.refusal() {
        return Err(refuse(format!("the certificate's CA: {why}")));
    }
    if certificate.algorithm.is_none() {
        let why = "the signature algorithm is rejected on purpose: it is weak, like SHA-1 and MD5, or unknown";
        return Err(refuse(why));
    }
    if certificate.is_signed_by(issuer) { Ok(()) } else { Err(CertificateError::UnknownIssuer) }
}

/// Checks all but the signatures. The last certificate is trusted, and its limits count like those of the others.
fn check_chain(chain: &[&Certificate], purpose: Purpose, now: UnixTime) -> Result<(), CertificateError> {
    for (index, certificate) in chain.iter().enumerate() {
        let extensions = &certificate.extensions;
        let below = &chain[..index];
        check_dates(certificate, now)?;
        if extensions.has_unhandled {
            return Err(refuse("unhandled critical extension"));
        }
        if extensions.max_intermediates.is_some_and(|max| below.len().saturating_sub(1) > max) {
            return Err(refuse("too many intermediates for path length constraint"));
        }
        if !certificate.allows(purpose) {
            return Err(refuse("certificate specifies an incompatible key usage"));
        }
        if let Some(constraints) = &extensions.constraints {
            below.iter().try_for_each(|signed| constraints.check(&signed.extensions.names)).map_err(|name| {
                refuse(format!("a root or intermediate certificate is not authorized to sign for this name: {name}"))
            })?;
        }
    }
    if policies::are_valid(chain) { Ok(()) } else { Err(refuse("no valid chains built: invalid policies")) }
}

fn check_dates(certificate: &Certificate, time: UnixTime) -> Result<(), CertificateError> {
    match i64::try_from(time.as_secs()).unwrap_or(i64::MAX) {
        now if now > certificate.not_after => {
            Err(CertificateError::ExpiredContext { time, not_after: unix(certificate.not_after) })
        }
        now if now < certificate.not_before => {
            Err(CertificateError::NotValidYetContext { time, not_before: unix(certificate.not_before) })
        }
        _ => Ok(()),
    }
}

/// Times before 1970 become 1970.
pub fn unix(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or_default()))
}

/// The period in which a certificate is valid.
pub fn validity(certificate: &X509Certificate<'_>) -> RangeInclusive<UnixTime> {
    unix(certificate.validity().not_before.timestamp())..=unix(certificate.validity().not_after.timestamp())
}
