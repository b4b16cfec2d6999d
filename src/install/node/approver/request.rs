//! Decodes a kubelet's PKCS #10 request for a serving certificate.

use std::fmt;
use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const ATTRIBUTES: u8 = 0xa0;
/// The encoded object identifiers 1.2.840.113549.1.9.14 and 2.5.29.17.
const EXTENSION_REQUEST: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x0e";
const SUBJECT_ALT_NAME: &[u8] = b"\x06\x03\x55\x1d\x11";

/// A name or address that a certificate is valid for.
#[derive(Debug, Clone, PartialEq)]
pub enum Host {
    /// In lowercase.
    Name(String),
    Ip(IpAddr),
}

pub struct ServingRequest {
    pub common_name: String,
    pub hosts: Vec<Host>,
}

impl Host {
    pub fn parse(text: &str) -> Host {
        text.parse::<IpAddr>().map_or_else(|_| Host::Name(text.to_lowercase()), |ip| Host::Ip(ip.to_canonical()))
    }

    pub fn from_general_name(name: &GeneralName<'_>) -> Option<Host> {
        match *name {
            // Some clients compare an IP address with a DNS name that spells it.
            GeneralName::DNSName(name) => Some(Host::parse(name)),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(Host::Ip([a, b, c, d].into())),
            GeneralName::IPAddress(bytes) => {
                Some(Host::Ip(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical()))
            }
            _ => None,
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Name(name) => write!(formatter, "{name:?}"),
            Host::Ip(ip) => write!(formatter, "{ip}"),
        }
    }
}

impl ServingRequest {
    /// The controller manager checks the signature, the organization and the usages before it signs.
    pub fn parse(der: &[u8]) -> Result<ServingRequest> {
        let (_, request) = X509CertificationRequest::from_der(der).context("the request is malformed")?;
        let info = &request.certification_request_info;
        let common_names: Vec<_> = info.subject.iter_common_name().map(|name| name.as_str().ok()).collect();
        let [Some(common_name)] = common_names[..] else { bail!("the request doesn't have exactly one common name") };

        let Some(ParsedExtension::SubjectAlternativeName(names)) =
            request.requested_extensions().and_then(|mut all| all.next())
        else {
            bail!("the request has no subject alternative names")
        };
        // The signer has another parser, which must not find a name that we have overlooked.
        let expected = [
            b"\x02\x01\x00".as_slice(),
            info.subject.as_raw(),
            info.subject_pki.raw,
            &attributes(&names.general_names),
        ];
        ensure!(
            info.raw == encode(SEQUENCE, &expected.concat()),
            "the request contains more than DNS names and IP addresses"
        );

        let hosts = names.general_names.iter().map(Host::from_general_name).collect::<Option<_>>();
        Ok(ServingRequest {
            common_name: common_name.into(),
            hosts: hosts.context("the request has a malformed address")?,
        })
    }
}

/// The attributes of a request for nothing but the DNS names and IP addresses among `names`.
fn attributes(names: &[GeneralName<'_>]) -> Vec<u8> {
    let names = names.iter().flat_map(|name| match name {
        GeneralName::DNSName(name) => encode(DNS_NAME, name.as_bytes()),
        GeneralName::IPAddress(bytes) => encode(IP_ADDRESS, bytes),
        _ => Vec::new(),
    });
    let value = encode(OCTET_STRING, &encode(SEQUENCE, &names.collect::<Vec<_>>()));
    let extensions = encode(SEQUENCE, &encode(SEQUENCE, &[SUBJECT_ALT_NAME, &value].concat()));
    encode(ATTRIBUTES, &encode(SEQUENCE, &[EXTENSION_REQUEST, &encode(SET, &extensions)].concat()))
}

/// Encodes one DER element.
fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut element = vec![tag];
    if content.len() < 0x80 {
        element.push(content.len() as u8);
    } else {
        let length: Vec<_> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
        element.push(0x80 | length.len() as u8);
        element.extend(length);
    }
    element.extend(content);
    element
}
