//! The keys under which requests are counted. All have a fixed size, so that no name that a client chooses costs memory.

use std::fmt::{self, Write as _};
use std::hash::{Hash, Hasher};
use std::net::IpAddr;

use kontiki_base::request::{RequestInfo, Verb};
use kontiki_base::user::{ANONYMOUS, User};

use super::report::{Client, UNAUTHENTICATED};

const ELLIPSIS: &[u8] = "…".as_bytes();

/// A name of at most `N` bytes. A longer one loses its middle, because generated names differ at their end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Name<const N: usize> {
    length: u8,
    bytes: [u8; N],
}

pub(super) type UserAgent = Name<79>;

impl<const N: usize> Name<N> {
    pub fn new(text: impl AsRef<[u8]>) -> Self {
        let text = text.as_ref();
        if text.len() <= N {
            return Name::from_fitting([text]);
        }
        let half = (N - ELLIPSIS.len()) / 2;
        Name::from_fitting([&text[..half], ELLIPSIS, &text[text.len() - half..]])
    }

    fn concat<const PARTS: usize>(parts: [&str; PARTS]) -> Self {
        let fits = parts.iter().map(|part| part.len()).sum::<usize>() <= N;
        if fits { Name::from_fitting(parts.map(str::as_bytes)) } else { Name::new(parts.concat()) }
    }

    fn from_fitting<const PARTS: usize>(parts: [&[u8]; PARTS]) -> Self {
        const { assert!(N <= u8::MAX as usize) };
        let mut bytes = [0; N];
        let mut length = 0;
        for part in parts {
            bytes[length..length + part.len()].copy_from_slice(part);
            length += part.len();
        }
        Name { length: length as u8, bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

impl<const N: usize> Hash for Name<N> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.as_bytes().hash(hasher);
    }
}

/// Replaces control characters and invalid UTF-8, so that a client can't forge log lines.
impl<const N: usize> fmt::Display for Name<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let printable = |c: char| if c.is_control() || c == char::REPLACEMENT_CHARACTER { '?' } else { c };
        String::from_utf8_lossy(self.as_bytes()).chars().try_for_each(|c| f.write_char(printable(c)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct UserKey {
    name: Name<103>,
    /// Empty unless the user is impersonated.
    impersonated_by: Name<63>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ClientKey {
    pub user: UserKey,
    pub agent: UserAgent,
    /// Tells apart the clients that have no name.
    pub address: Option<IpAddr>,
}

impl ClientKey {
    pub fn new(user: Option<&User>, agent: UserAgent, address: IpAddr) -> ClientKey {
        let name = user.map_or(UNAUTHENTICATED, |user| &user.name);
        let impersonator = user.and_then(|user| user.impersonated_by.as_deref()).map_or("", |sender| &sender.name);
        let is_nameless = user.is_none() || name == ANONYMOUS;
        let user = UserKey { name: Name::new(name), impersonated_by: Name::new(impersonator) };
        ClientKey { user, agent, address: is_nameless.then_some(address) }
    }

    pub fn report(&self) -> Client {
        let UserKey { name, impersonated_by } = &self.user;
        Client {
            user: name.to_string(),
            user_agent: self.agent.to_string(),
            impersonated_by: (!impersonated_by.is_empty()).then(|| impersonated_by.to_string()),
            address: self.address.map(|address| address.to_string()),
        }
    }
}

/// A verb with its resource or path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Operation {
    pub verb: Name<16>,
    pub resource: Name<61>,
}

impl Operation {
    pub fn of(info: &RequestInfo) -> Operation {
        let resource = if info.is_resource { resource_name(info, &info.subresource) } else { Name::new(&info.path) };
        Operation { verb: Name::new(&info.verb_name), resource }
    }
}

/// `RESOURCE[.GROUP][/SUBRESOURCE]`.
fn resource_name<const N: usize>(info: &RequestInfo, subresource: &str) -> Name<N> {
    let dot = if info.group.is_empty() { "" } else { "." };
    let slash = if subresource.is_empty() { "" } else { "/" };
    Name::concat([&info.resource, dot, &info.group, slash, subresource])
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ObjectKey {
    pub resource: Name<63>,
    pub namespace: Name<63>,
    pub name: Name<103>,
}

impl ObjectKey {
    pub fn of(info: &RequestInfo) -> ObjectKey {
        let namespace = if info.within { &info.namespace } else { "" };
        ObjectKey { resource: resource_name(info, ""), namespace: Name::new(namespace), name: Name::new(&info.name) }
    }

    /// The existing object that a request changes.
    pub fn written_by(info: &RequestInfo) -> Option<ObjectKey> {
        matches!(info.verb, Verb::Update | Verb::Patch | Verb::Delete).then(|| ObjectKey::of(info))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct StepKey {
    pub label: &'static str,
    /// The webhook or member, if any.
    pub name: Name<103>,
}

impl StepKey {
    pub fn new(label: &'static str, name: &str) -> StepKey {
        StepKey { label, name: Name::new(name) }
    }
}
