//! Who still needs an old key. Silence is no evidence: the store remembers each holder of a certificate or a lasting token, and nodes,
//! pods and token Secrets count until they are known to have moved.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_auth::Peer;
use kontiki_auth::holders::Holding;
use kontiki_auth::revocations::{is_key_revoked, is_user_revoked};
use kontiki_base::request::RequestInfo;
use kontiki_outgoing::credentials::inventory::{KeyId, Kind, first_id, key_ids};
use kontiki_outgoing::credentials::rotation::{Phase, Rotation, Slot};
use kontiki_storage::{Transaction, View, Write, level};
use kontiki_store::decode_stored;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::rotation::STALL_TIMEOUT;
use super::{Call, ROTATION, WRITE_TIMEOUT, ask_all, members, read, transact};
use crate::server::status::finding::{Finding, NODE_LOCKED_OUT};
use crate::server::{Server, health};

const HOLDERS: &str = "_holders/";
/// Beyond it, only nodes are recorded, and [`UNRECORDED`] stands for the others.
const MAX_RECORDS: usize = 20_000;
const UNRECORDED: &str = "unrecorded";
/// Tokens for an hour or less, which nobody records.
const SHORT_TOKENS: &str = "short-tokens";
const MAX_WRITES: usize = 1000;
const MAX_FINDINGS: usize = 100;

/// Why each holder still needs the old key.
pub(super) type Remaining = BTreeMap<String, String>;

/// What a replica has in memory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    /// The holders that use an old key now.
    in_use: BTreeMap<Kind, Vec<String>>,
    /// The pods that have a token of the new key.
    moved: Vec<String>,
}

pub(super) fn stored<'v>(view: &'v View, start: &str) -> impl Iterator<Item = (&'v str, Holding)> + use<'v> {
    let records = view.prefix(&format!("{HOLDERS}{start}"));
    records.filter_map(|it| Some((it.key.as_str().strip_prefix(HOLDERS)?, serde_json::from_slice(&it.value).ok()?)))
}

pub(super) fn is_revoked(view: &View, Holding { user, issuer, key, .. }: &Holding) -> bool {
    [issuer].into_iter().chain(key).any(|id| is_key_revoked(view, id)) || is_user_revoked(view, user, key.as_ref())
}

fn old_keys(slot: &Slot) -> BTreeSet<KeyId> {
    let new: BTreeSet<_> = key_ids(&slot.new).collect();
    slot.all().flat_map(key_ids).filter(|id| !new.contains(id)).collect()
}

fn moving(rotation: &Rotation) -> impl Iterator<Item = (Kind, &Slot)> {
    rotation.pending().filter(|(_, slot)| slot.phase == Phase::Issue)
}

/// Writes the holders that this replica has seen, where they say more than the store, until it has those whose names begin with `start`.
async fn store(server: &Server, start: &str) -> Result<()> {
    let (holders, keys) = (server.context.authenticator.holders(), &server.health.keys);
    let plan = |view: &View, start: &str, count: usize| {
        let (in_use, is_full) = (keys.in_use.load(), LazyCell::new(|| view.scan(HOLDERS).nth(MAX_RECORDS).is_some()));
        let signers = LazyCell::new(|| BTreeSet::from_iter(in_use.signers.values().filter_map(|text| first_id(text))));
        let leaving = LazyCell::new(|| {
            BTreeSet::from_iter(moving(&in_use.keyring.rotation).flat_map(|(_, slot)| old_keys(slot)))
        });
        let record = |holder: &str| read::<Holding>(view, &format!("{HOLDERS}{holder}"));
        let has_no_room = |holder: &str| !holder.starts_with("node/") && record(holder).is_none() && *is_full;
        let is_news = |holder: &str, new: &Holding| {
            let is_later = |old: Holding| match old.issuer == new.issuer {
                true => old.expires < new.expires || is_revoked(view, &old),
                // In a rotation the last use counts, also if it goes back.
                false => {
                    signers.contains(&new.issuer)
                        || leaving.contains(&new.issuer)
                        || !in_use.trusted.contains(&old.issuer)
                        || is_revoked(view, &old)
                }
            };
            match has_no_room(holder) {
                _ if is_revoked(view, new) => false,
                true => record(UNRECORDED).is_none_or(|old| old.expires < new.expires),
                false => record(holder).is_none_or(is_later),
            }
        };
        let mut news = holders.unstored(start, count, is_news);
        // A transaction writes a key once, and the holding of the signer is the one to keep.
        news.sort_by_key(|(_, holding)| (signers.contains(&holding.issuer), holding.expires));
        let put = |(holder, holding): &(String, Holding)| {
            // A node that comes back after a year is named.
            let expires_at = u64::try_from(holding.expires).ok().filter(|_| !holder.starts_with("node/"));
            let key = format!("{HOLDERS}{}", if has_no_room(holder) { UNRECORDED } else { holder });
            let value = serde_json::to_vec(holding).ok()?.into();
            Some((key.clone(), Write::Put { key: key.into(), value, revision_at: None, expires_at }))
        };
        let writes = BTreeMap::from_iter(news.iter().filter_map(put)).into_values().collect();
        (Transaction { conditions: Vec::new(), writes }, news)
    };
    // Mostly there is none, and no quorum is asked.
    let has_news = || !plan(&server.context.replica.store().view(), start, 1).1.is_empty();
    if !has_news() {
        return Ok(());
    }
    // Those who connect meanwhile share the next transaction.
    let _alone = keys.storing_holders.lock().await;
    while has_news() {
        let (_, stored) = transact(server, None, |view| Ok(plan(view, "", MAX_WRITES))).await?;
        holders.mark_stored(&stored);
        if stored.len() < MAX_WRITES {
            break;
        }
    }
    Ok(())
}

/// [`store`], unless it can't succeed now. A failure is no reason to refuse a client, and the next call makes up for it.
pub(crate) async fn record(server: &Server, start: &str) -> bool {
    let replica = &server.context.replica;
    let can_write = replica.store().level() >= level::KEYS && replica.has_quorum();
    // The loss of a quorum shows only after some seconds. A read barrier and a commit take a slack each.
    let time = STALL_TIMEOUT + 2 * replica.slack();
    if can_write && !matches!(timeout(time, store(server, start)).await, Ok(Ok(()))) {
        tracing::debug!("failed to record the holders of credentials");
    }
    can_write
}

/// A credential counts as used once its holder has an answer, so the store must know of it before: this replica may be lost next.
pub(crate) async fn record_before_answer(server: &Server, peer: &Peer, info: &RequestInfo) {
    if let Some(holder) = peer.unrecorded_holder().filter(|_| !health::is_check(&info.path))
        && Box::pin(record(server, &holder)).await
    {
        peer.mark_recorded(holder);
    }
    if info.subresource == "token" {
        Box::pin(record(server, &format!("account/{}/{}@", info.namespace, info.name))).await;
    }
}

/// Forgets those in memory that no longer use their credential.
pub(crate) fn forget_unused(server: &Server) {
    let moves_tokens = moving(&server.health.keys.in_use.load().keyring.rotation).any(|(kind, _)| kind == Kind::Tokens);
    server.context.authenticator.holders().forget_unused(moves_tokens);
}

/// Deletes the records of nodes that no longer exist, and can't return.
pub(crate) fn forget_nodes(view: &View) -> Transaction {
    let is_gone = |(holder, holding): &(&str, Holding)| {
        (holding.expires < Time::now().seconds || is_revoked(view, holding)) && node(view, holder).is_none()
    };
    let gone = stored(view, "node/").filter(is_gone).take(MAX_WRITES);
    let writes = gone.map(|(holder, _)| Write::Delete { key: format!("{HOLDERS}{holder}").into() }).collect();
    Transaction { conditions: Vec::new(), writes }
}

fn node<'h>(view: &View, holder: &'h str) -> Option<&'h str> {
    holder.strip_prefix("node/").filter(|name| view.kept(&format!("nodes/{name}")).is_some())
}

/// The answer to [`Call::Holders`].
pub(crate) async fn seen(server: &Server) -> Result<Seen> {
    store(server, "").await?;
    let (holders, view) = (server.context.authenticator.holders(), server.context.replica.store().view());
    let mut seen = Seen::default();
    for (kind, slot) in moving(&read(&view, ROTATION).unwrap_or_default()) {
        let (old, new) = (old_keys(slot), first_id(&slot.new).unwrap_or_default());
        let uses = |_: &str, it: &Holding, is_in_use| is_in_use && old.contains(&it.issuer) && !is_revoked(&view, it);
        seen.in_use.insert(kind, holders.select(&new, uses));
        seen.moved.extend(holders.select(&new, |holder, it, _| holder.starts_with("pod/") && it.issuer == new));
    }
    Ok(seen)
}

/// For each key in its second phase, the holders that are not waived.
pub(super) async fn remaining(server: &Arc<Server>, rotation: &Rotation) -> Result<BTreeMap<Kind, Remaining>> {
    let replica = &server.context.replica;
    if moving(rotation).next().is_none() {
        return Ok(BTreeMap::new());
    }
    let answers = ask_all::<Seen>(replica, &Call::Holders).await;
    let view = kontiki_store::fresh_view(replica, Instant::now() + WRITE_TIMEOUT).await?;
    let (server, rotation) = (server.clone(), rotation.clone());
    let find = move || {
        let of_slot = |(kind, slot): (Kind, &Slot)| {
            let mut all = of_members(&server, &view, kind, slot, &answers);
            all.extend(of_records(&view, slot));
            match kind {
                Kind::Ca => all.extend(unseen_nodes(&view)),
                Kind::Tokens => all.extend(of_tokens(&server, &view, (&rotation, slot), &answers)),
                Kind::FrontProxyCa | Kind::PeerCa => {}
            }
            all.retain(|holder, _| !rotation.is_waived(holder));
            let unknown = members(&server.context.replica, &view).into_iter().filter(|it| it.is_unknown());
            let why = "has never reported its key, so it could not come back: start it, or remove it";
            all.extend(unknown.filter(|_| kind == Kind::PeerCa).map(|member| (member.holder(), why.to_owned())));
            (kind, all)
        };
        moving(&rotation).map(of_slot).collect()
    };
    tokio::task::spawn_blocking(find).await.map_err(ApiError::internal)
}

type Answers = [(String, anyhow::Result<Seen>)];

fn of_members(server: &Server, view: &View, kind: Kind, slot: &Slot, answers: &Answers) -> Remaining {
    let behind = members(&server.context.replica, view).into_iter().filter(|it| it.uses(kind) && !it.has(slot));
    let mut all = Remaining::from_iter(behind.map(|member| (member.holder(), "has not followed".to_owned())));
    for (name, answer) in answers {
        match answer {
            Ok(seen) => {
                let in_use = seen.in_use.get(&kind).into_iter().flatten();
                all.extend(in_use.map(|holder| (holder.clone(), format!("uses it at {name}"))));
            }
            Err(_) if kind == Kind::PeerCa => {}
            Err(error) => drop(all.insert(format!("member/{name}"), format!("can't tell who uses it: {error:#}"))),
        }
    }
    all
}

fn of_records(view: &View, slot: &Slot) -> impl Iterator<Item = (String, String)> {
    let (old, now) = (old_keys(slot), Time::now().seconds);
    let holds = move |(holder, it): &(&str, Holding)| {
        *holder == UNRECORDED || old.contains(&it.issuer) && it.expires >= now && !is_revoked(view, it)
    };
    let until = |it: Holding| format!("has a credential until {}", Time::from_unix(it.expires));
    stored(view, "").filter(holds).map(move |(holder, it)| (holder.to_owned(), until(it)))
}

fn unseen_nodes(view: &View) -> impl Iterator<Item = (String, String)> {
    let names = view.prefix("nodes/").filter_map(|record| record.key.as_str().strip_prefix("nodes/"));
    let names = names.filter(|name| !is_user_revoked(view, &format!("system:node:{name}"), None));
    let unseen = names.map(|name| format!("node/{name}")).filter(|it| view.kept(&format!("{HOLDERS}{it}")).is_none());
    unseen.map(|holder| (holder, "has not been seen with any certificate".to_owned()))
}

fn of_tokens(server: &Server, view: &View, (rotation, slot): (&Rotation, &Slot), answers: &Answers) -> Remaining {
    let (old, mut all) = (old_keys(slot), Remaining::new());
    if !server.health.keys.has_waited(Some(slot)) {
        all.insert(SHORT_TOKENS.into(), "tokens from before the change may last up to an hour".into());
    }
    let objects =
        |table| view.scan(table).map(|kept| kept.open()).filter_map(|it| Some((decode_stored(&it).ok()?, it)));
    for (secret, record) in objects("secrets/") {
        let token = BASE64_STANDARD.decode(secret.text_at(&["data", "token"])).unwrap_or_default();
        let signer = server.context.authenticator.service_accounts.signer_of(&String::from_utf8_lossy(&token));
        if secret["type"] == "kubernetes.io/service-account-token" && signer.is_some_and(|id| old.contains(&id)) {
            all.insert(record.key.as_str().replacen("secrets", "secret", 1), "has a token of it".into());
        }
    }
    let moved: BTreeSet<_> = answers.iter().flat_map(|(_, answer)| answer).flat_map(|seen| &seen.moved).collect();
    let began = view.get(ROTATION).map_or(0, |record| record.modified);
    for (pod, record) in objects("pods/").filter(|(pod, record)| record.created <= began && has_token(pod)) {
        let (holder, node) = (record.key.as_str().replacen("pods", "pod", 1), pod.text_at(&["spec", "nodeName"]));
        if !moved.contains(&holder) && !rotation.is_waived(&format!("node/{node}")) {
            all.insert(holder, format!("has not got a new token on {node}"));
        }
    }
    all
}

fn has_token(pod: &Value) -> bool {
    let mut sources = pod.list_at(&["spec", "volumes"]).iter().flat_map(|it| it.list_at(&["projected", "sources"]));
    let has_ended = matches!(pod.text_at(&["status", "phase"]), "Succeeded" | "Failed");
    !has_ended
        && !pod.text_at(&["spec", "nodeName"]).is_empty()
        && sources.any(|it| it.get("serviceAccountToken").is_some())
}

/// The nodes whose last certificate has expired, or has lost its CA.
pub(super) fn locked_out_nodes(view: &View) -> Vec<Finding> {
    let finding = |(holder, holding): (&str, Holding)| {
        let why = match holding.expires < Time::now().seconds {
            true => format!("expired at {}", Time::from_unix(holding.expires)),
            false => is_key_revoked(view, &holding.issuer).then(|| "is of a CA that was dropped".to_owned())?,
        };
        let name = node(view, holder).filter(|_| !is_user_revoked(view, &holding.user, holding.key.as_ref()))?;
        Some(NODE_LOCKED_OUT.at("", format!("the certificate of the node {name} {why}")).about(name))
    };
    stored(view, "node/").filter_map(finding).take(MAX_FINDINGS).collect()
}
