//! Ties the record of a long-lived service account token to the objects without which the token is rejected.
//!
//! The record's name is `account/NAMESPACE/NAME@ISSUER:UID`, followed by `:TABLE:NAME:UID` if the token is bound to a Secret or a
//! Node. Each `UID` is a short hash. The holder's name ends before the first colon.
//!
//! Earlier releases record all tokens of an account under the holder's name, and write nothing if that record outlasts a new token.
//! The objects are therefore in the name, not in the value: an older member never relies on a record that ends with one object.

use kontiki_pki::inventory::hex;
use kontiki_storage::View;
use sha2::{Digest, Sha256};

use crate::service_accounts::{Bound, Metadata};

const PREFIX: &str = "account/";

/// A collision only keeps a record for longer than necessary.
fn short_hash(uid: &str) -> String {
    hex(&Sha256::digest(uid)[..4])
}

/// The name of a token's record. `bound` is the table and the identity of the object that the token is bound to.
/// The issuer is part of the name, because a later token doesn't replace this one.
pub(crate) fn record_name(namespace: &str, account: &Bound, issuer: &str, bound: Option<(&str, &Bound)>) -> String {
    let name = format!("{PREFIX}{namespace}/{}@{issuer:.8}:{}", account.name, short_hash(&account.uid));
    match bound {
        Some((table, object)) => format!("{name}:{table}:{}:{}", object.name, short_hash(&object.uid)),
        None => name,
    }
}

/// The holder that a record belongs to.
pub(super) fn holder_of(record_name: &str) -> &str {
    record_name.split_once(':').filter(|_| record_name.starts_with(PREFIX)).map_or(record_name, |(holder, _)| holder)
}

/// An object that must exist for a token to work.
pub(super) struct RequiredObject<'n> {
    pub key: String,
    /// `None` if an earlier release wrote the record. Then any object with this key may have working tokens.
    uid_hash: Option<&'n str>,
}

impl RequiredObject<'_> {
    /// The last second in which the object lets its tokens work.
    pub fn lasts_until(&self, view: &View) -> i64 {
        let Some(record) = view.kept(&self.key) else { return i64::MIN };
        match Metadata::decode(&record.value()) {
            Some(metadata) if self.uid_hash.is_some_and(|hash| hash != short_hash(&metadata.uid)) => i64::MIN,
            Some(metadata) => metadata.tokens_last_until(),
            None => i64::MAX,
        }
    }
}

/// The objects that the tokens of a record require. Empty for a record of certificates.
pub(super) fn required_objects(record_name: &str) -> Vec<RequiredObject<'_>> {
    let Some((account, rest)) = record_name.strip_prefix(PREFIX).and_then(|name| name.split_once('@')) else {
        return Vec::new();
    };
    let namespace = account.split('/').next().unwrap_or_default();
    let parts = Vec::from_iter(rest.split(':'));

    let mut objects =
        vec![RequiredObject { key: format!("serviceaccounts/{account}"), uid_hash: parts.get(1).copied() }];
    if let [_issuer, _account_uid, table, name, uid_hash] = parts[..] {
        let key = if table == "nodes" { format!("nodes/{name}") } else { format!("{table}/{namespace}/{name}") };
        objects.push(RequiredObject { key, uid_hash: Some(uid_hash) });
    }
    objects
}

/// Whether a record is of tokens that no longer work, because an object was deleted.
pub(super) fn is_orphaned(view: &View, record_name: &str, now: i64) -> bool {
    required_objects(record_name).iter().any(|object| object.lasts_until(view) < now)
}
