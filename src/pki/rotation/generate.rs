//! Makes the keys and certificates of a rotation.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Rotation, Successor};
use crate::authority::{self, KeyType};
use crate::inventory::{Kind, first_id};
use crate::x509::Certificate;
use crate::{dates, pem};

/// webpki follows six intermediate certificates at most.
const MAX_CROSS: usize = 4;

pub(crate) fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(authority::serial_number());
    dates::set_for_authority(&mut params);
    params
}

/// Creates the key that follows `old`, and returns its private part too. `private` finds that of a certificate.
///
/// # Errors
/// If it isn't stolen, and clients that trust only `old` would be locked out.
pub fn successor(
    rotation: &Rotation,
    (kind, old): (Kind, &str),
    is_stolen: bool,
    private: impl Fn(&str) -> Option<String>,
) -> Result<(Successor, String), String> {
    let mut made = Successor { kind, old: old.to_owned(), new: String::new(), cross: Vec::new() };
    let Some(name) = kind.common_name() else {
        // Tests of the phases need no key that takes long.
        let key = if cfg!(test) { KeyType::Ecdsa } else { KeyType::Rsa }.generate(kind.files()[1].as_ref());
        let key = key.map_err(|error| error.to_string())?;
        return Ok((Successor { new: key.public_key_pem(), ..made }, key.serialize_pem()));
    };
    let key = KeyPair::generate().map_err(|error| error.to_string())?;
    // Verifiers find an issuer by its name, so each CA has its own.
    let id = first_id(&key.public_key_pem()).unwrap_or_default();
    let params = authority(&format!("{name}-{id:.8}"));
    made.new = params.self_signed(&key).map_err(|error| error.to_string())?.pem();

    let before = rotation.slots.get(&kind).filter(|slot| slot.knows(old));
    let others = before.iter().flat_map(|slot| slot.trusted()).filter(|other| first_id(other) != first_id(old));
    let sign = |signer: &str| {
        let signing = private(signer).ok_or_else(|| format!("{} is not on this replica", kind.files()[1]))?;
        cross(&made.new, &key.serialize_pem(), signer, &signing)
    };
    let crosses = match before {
        Some(slot) if slot.all().any(|it| slot.chain_of(it).len() >= MAX_CROSS) => {
            Err(format!("{MAX_CROSS} earlier CAs are cross-signed: run `kontiki rotate end-cross-signing` first"))
        }
        Some(slot) if slot.lacks_chain() => Err("a member may trust only a CA whose key was lost".into()),
        _ => [old].into_iter().chain(others).map(sign).collect(),
    };
    // Members need none, because each of them reports what it trusts.
    made.cross = if is_stolen || kind == Kind::PeerCa { crosses.unwrap_or_default() } else { crosses? };
    Ok((made, key.serialize_pem()))
}

/// The CA `subject`, signed by the CA `issuer`. Each comes with its private key.
pub fn cross(subject: &str, subject_key: &str, issuer: &str, issuer_key: &str) -> Result<String, String> {
    let der = |text: &str| pem::chain(text).into_iter().next().ok_or_else(|| pem::lacks(text, "certificate"));
    let (subject, issuer) = (der(subject)?, der(issuer)?);
    if Certificate::parse(&issuer)?.extensions.max_intermediates.is_some() {
        return Err("the CA limits the length of its chains, so it can't sign another CA".into());
    }
    let parsed = Certificate::parse(&subject)?;
    let mut params = authority(&parsed.subject.common_name);
    // OpenSSL wants the identifier that the certificates below it name.
    let own = X509Certificate::from_der(&subject).map_err(|error| error.to_string())?.1;
    if let Some(id) = authority::key_identifier(&own, false) {
        params.key_identifier_method = KeyIdMethod::PreSpecified(id);
    }
    params.use_authority_key_identifier_extension = true;
    let issuer = Issuer::from_ca_cert_der(&issuer, pem::private_key(issuer_key)?).map_err(|error| error.to_string())?;
    let signed = params.signed_by(&pem::private_key(subject_key)?, &issuer).map_err(|error| error.to_string())?;
    // The CA of another tool may have more than a common name, or encode it differently.
    authority::with_subject(signed.der(), &parsed.subject_name, issuer.key())
        .ok_or_else(|| "failed to sign the CA".into())
}
