//! Public keys, and the verification of signatures in certificates and TLS handshakes.

use aws_lc_rs::signature::{self as aws, UnparsedPublicKey, VerificationAlgorithm};
use rustls::SignatureScheme;

use super::der::{EXPLICIT, Reader, SEQUENCE};
use super::short_rsa;

/// The size of the shortest RSA key whose signatures are accepted, as in Go.
pub const MIN_RSA_BITS: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Pkcs1(Hash),
    Pss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

/// The signature schemes of TLS, in the order of preference.
pub const SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::Pss(Hash::Sha512)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::Pss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::Pss(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::Pkcs1(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::Pkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::Pkcs1(Hash::Sha256)),
];

/// The object identifier prefix 1.2.840.113549.1.1.
const PKCS1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1];
/// The prefix 1.2.840.10045.
const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d];
/// The prefix 2.16.840.1.101.3.4.2.
pub(super) const SHA2: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];
/// 1.3.101.112.
const ED25519: &[u8] = &[0x2b, 0x65, 0x70];

impl Algorithm {
    /// Reads the content of an `AlgorithmIdentifier`. `None`: the algorithm is weak, like MD5 and SHA-1, or unknown.
    pub fn parse(mut identifier: Reader<'_>) -> Option<Algorithm> {
        // Each family numbers its SHA-256, SHA-384 and SHA-512 variants consecutively.
        let nth = |number: u8| [Hash::Sha256, Hash::Sha384, Hash::Sha512].get(usize::from(number)).copied();
        let oid = identifier.oid()?;
        match (oid.strip_prefix(PKCS1), oid.strip_prefix(ECDSA)) {
            (Some([number @ 11..=13]), _) => nth(number - 11).map(Algorithm::Pkcs1),
            // RSASSA-PSS names its hash in the parameters. If the other parameters don't fit that hash, verification fails.
            (Some([10]), _) => {
                let hash = identifier.nested(SEQUENCE)?.nested(EXPLICIT)?.nested(SEQUENCE)?.oid()?;
                let [number @ 1..=3] = hash.strip_prefix(SHA2)? else { return None };
                nth(number - 1).map(Algorithm::Pss)
            }
            (_, Some([4, 3, number @ 2..=4])) => nth(number - 2).map(Algorithm::Ecdsa),
            _ => (oid == ED25519 && identifier.0.is_empty()).then_some(Algorithm::Ed25519),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicKey {
    /// `der` is the `RSAPublicKey` with both numbers.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
        der: Vec<u8>,
    },
    /// A point on the NIST curve of this size.
    Ecdsa {
        bits: usize,
        point: Vec<u8>,
    },
    Ed25519(Vec<u8>),
    /// A certificate may have such a key, but it verifies nothing.
    Unknown,
}

/// The bit length of a big-endian number without leading zero bytes.
pub fn bits(number: &[u8]) -> usize {
    number.first().map_or(0, |first| number.len() * 8 - first.leading_zeros() as usize)
}

impl PublicKey {
    /// Reads a `SubjectPublicKeyInfo`.
    pub fn parse(info: &[u8]) -> Result<PublicKey, &'static str> {
        let parse = || {
            let mut outer = Reader(info);
            let mut info = outer.nested(SEQUENCE).filter(|_| outer.0.is_empty())?;
            let mut algorithm = info.nested(SEQUENCE)?;
            let key = info.bytes()?;
            let oid = algorithm.oid()?;
            if oid.strip_prefix(PKCS1) == Some(&[1]) {
                // rsaEncryption, whose parameter must be NULL.
                let mut numbers = Reader(key).nested(SEQUENCE).filter(|_| algorithm.0 == [5, 0])?;
                let modulus = numbers.unsigned()?.to_vec();
                let exponent = numbers.unsigned()?.to_vec();
                Some(PublicKey::Rsa { modulus, exponent, der: key.to_vec() })
            } else if oid.strip_prefix(ECDSA) == Some(&[2, 1]) {
                // ecPublicKey, whose parameter names the curve.
                let bits: usize = match algorithm.oid()? {
                    [0x2b, 0x81, 4, 0, 33] => 224,
                    [0x2b, 0x81, 4, 0, 34] => 384,
                    [0x2b, 0x81, 4, 0, 35] => 521,
                    curve => (curve.strip_prefix(ECDSA)? == [3, 1, 7]).then_some(256)?,
                };
                let is_uncompressed = key.first() == Some(&4) && key.len() == 1 + 2 * bits.div_ceil(8);
                is_uncompressed.then(|| PublicKey::Ecdsa { bits, point: key.to_vec() })
            } else if oid == ED25519 {
                (key.len() == 32 && algorithm.0.is_empty()).then(|| PublicKey::Ed25519(key.to_vec()))
            } else {
                Some(PublicKey::Unknown)
            }
        };
        parse().ok_or("the public key is malformed, or on an unsupported curve")
    }

    /// Why no signature of this key is accepted.
    pub fn refusal(&self) -> Option<String> {
        match self {
            PublicKey::Rsa { modulus, .. } if !(MIN_RSA_BITS..=8192).contains(&bits(modulus)) => Some(format!(
                "an RSA key of {} bits is rejected on purpose: it must have {MIN_RSA_BITS} to 8192",
                bits(modulus)
            )),
            PublicKey::Ecdsa { bits: 224, .. } => Some("a key on P-224 is rejected on purpose: it is too weak".into()),
            PublicKey::Unknown => Some("the key is not an RSA, ECDSA or Ed25519 key".into()),
            _ => None,
        }
    }

    /// Whether TLS 1.3 allows an algorithm with this key. It binds each curve to one hash.
    pub fn fits_tls13(&self, algorithm: Algorithm) -> bool {
        match (self, algorithm) {
            (PublicKey::Ecdsa { bits, .. }, Algorithm::Ecdsa(hash)) => {
                matches!((bits, hash), (256, Hash::Sha256) | (384, Hash::Sha384) | (521, Hash::Sha512))
            }
            _ => !matches!(algorithm, Algorithm::Pkcs1(_)),
        }
    }

    pub fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        use Algorithm::{Ecdsa, Pkcs1, Pss};
        use Hash::{Sha256, Sha384, Sha512};
        let (verifier, key): (&'static dyn VerificationAlgorithm, _) = match (self, algorithm) {
            (PublicKey::Rsa { modulus, exponent, .. }, _) if bits(modulus) < 2048 => {
                return short_rsa::verifies(modulus, exponent, algorithm, message, signature);
            }
            (PublicKey::Rsa { der, .. }, Pkcs1(Sha256)) => (&aws::RSA_PKCS1_2048_8192_SHA256, der),
            (PublicKey::Rsa { der, .. }, Pkcs1(Sha384)) => (&aws::RSA_PKCS1_2048_8192_SHA384, der),
            (PublicKey::Rsa { der, .. }, Pkcs1(Sha512)) => (&aws::RSA_PKCS1_2048_8192_SHA512, der),
            (PublicKey::Rsa { der, .. }, Pss(Sha256)) => (&aws::RSA_PSS_2048_8192_SHA256, der),
            (PublicKey::Rsa { der, .. }, Pss(Sha384)) => (&aws::RSA_PSS_2048_8192_SHA384, der),
            (PublicKey::Rsa { der, .. }, Pss(Sha512)) => (&aws::RSA_PSS_2048_8192_SHA512, der),
            (PublicKey::Ecdsa { bits: 256, point }, Ecdsa(Sha256)) => (&aws::ECDSA_P256_SHA256_ASN1, point),
            (PublicKey::Ecdsa { bits: 256, point }, Ecdsa(Sha384)) => (&aws::ECDSA_P256_SHA384_ASN1, point),
            (PublicKey::Ecdsa { bits: 256, point }, Ecdsa(Sha512)) => (&aws::ECDSA_P256_SHA512_ASN1, point),
            (PublicKey::Ecdsa { bits: 384, point }, Ecdsa(Sha256)) => (&aws::ECDSA_P384_SHA256_ASN1, point),
            (PublicKey::Ecdsa { bits: 384, point }, Ecdsa(Sha384)) => (&aws::ECDSA_P384_SHA384_ASN1, point),
            (PublicKey::Ecdsa { bits: 384, point }, Ecdsa(Sha512)) => (&aws::ECDSA_P384_SHA512_ASN1, point),
            (PublicKey::Ecdsa { bits: 521, point }, Ecdsa(Sha256)) => (&aws::ECDSA_P521_SHA256_ASN1, point),
            (PublicKey::Ecdsa { bits: 521, point }, Ecdsa(Sha384)) => (&aws::ECDSA_P521_SHA384_ASN1, point),
            (PublicKey::Ecdsa { bits: 521, point }, Ecdsa(Sha512)) => (&aws::ECDSA_P521_SHA512_ASN1, point),
            (PublicKey::Ed25519(key), Algorithm::Ed25519) => (&aws::ED25519, key),
            _ => return false,
        };
        UnparsedPublicKey::new(verifier, key).verify(message, signature).is_ok()
    }
}
