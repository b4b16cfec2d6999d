//! Finds the holders that still depend on the old key of a rotation, and so block `kontiki rotate finish`.
//!
//! A *holder* is a member, node, pod or client with a credential. It is named `KIND/NAME`, such as `node/worker-1`. A holder has
//! *moved* once it uses a credential of the new key. An operator may *waive* a holder, so that the rotation ignores it.
//!
//! An idle holder may come back, so the store records everyone with a certificate or a long-lived token. Nodes, pods and token
//! Secrets block the rotation until they are known to have moved.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use futures_util::future::{BoxFuture, join_all};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_auth::Peer;
use kontiki_auth::holders::records::{self, ROTATION, UNRECORDED, Unmoved, existing_node, is_old, is_waived, readable};
use kontiki_auth::holders::{Connection, Holding, Recorder, Site};
use kontiki_auth::revocations::{is_key_revoked, is_user_revoked};
use kontiki_base::request::RequestInfo;
use kontiki_limits::scheduler;
use kontiki_pki::inventory::{KeyId, Kind, first_id, hex};
use kontiki_pki::rotation::{Phase, Rotation, Slot};
use kontiki_server::health;
use kontiki_storage::{Transaction, View, level};
use kontiki_store::decode_stored;
use kontiki_store::quota::bookkeeping;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::checklist::dismissals::LEVEL;
use super::checklist::installation::Installation;
use super::rotation::STALL_TIMEOUT;
use super::{ANSWER_TIMEOUT, Call, WRITE_TIMEOUT, ask, members, own_kubeconfig, signers, transact};
use crate::Server;
use crate::status::finding::{Finding, NODE_LOCKED_OUT};

/// The pseudo-holder that stands for all tokens valid for an hour or less. These aren't recorded individually.
pub(super) const SHORT_TOKENS: &str = "short-tokens";
/// For how long a health check waits for a quorum.
const CHECK_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_FINDINGS: usize = 100;

/// Maps each holder's name to the reason why it still needs the old key.
pub(super) type Remaining = BTreeMap<String, String>;

/// The holders that one replica currently tracks in memory.
#[derive(Default, Serialize, Deserialize)]
pub struct Seen {
    /// The holders that use an old key now.
    in_use: BTreeMap<Kind, Vec<String>>,
    /// The pods that have a token of the new key.
    moved: Vec<String>,
    /// `None` from a release without the checklist.
    #[serde(default)]
    installation: Option<Installation>,
}

/// The keys in the `Issue` phase: the new key signs, and the old one is still trusted.
pub(super) fn issuing_slots(rotation: &Rotation) -> impl Iterator<Item = (Kind, &Slot)> {
    rotation.pending().filter(|(_, slot)| slot.phase == Phase::Issue)
}

impl Site for Server {
    fn view(&self) -> View {
        self.context.replica.store().view()
    }

    fn has_quorum(&self) -> bool {
        self.context.replica.has_quorum()
    }

    fn now(&self) -> i64 {
        Time::now().seconds
    }

    async fn commit(&self, decide: impl Fn(&View) -> Transaction + Send) -> bool {
        let committed = timeout(commit_timeout(self), transact(self, None, move |view| Ok((decide(view), ()))));
        self.context.replica.store().level() >= level::KEYS && matches!(committed.await, Ok(Ok(_)))
    }
}

/// The timeout for storing a holder. Allows the link's extra latency (`slack`) twice: for the read barrier and for the commit.
fn commit_timeout(server: &Server) -> Duration {
    STALL_TIMEOUT + 2 * server.context.replica.slack()
}

/// Loads the locally recorded holders. Call this before accepting connections.
pub async fn open(server: &Server, data_dir: &Path) {
    server.context.authenticator.holders().replica.get_or_init(|| server.context.replica.name().to_owned());
    follow_budget(server);
    recorder(server).open(data_dir, server.now()).await;
}

/// Derives the limit for holder records from the current object budget.
pub fn follow_budget(server: &Server) {
    recorder(server).set_limit_bytes(bookkeeping::holders_limit(server.context.quota.budget_bytes()));
}

pub fn recorder(server: &Server) -> &Recorder {
    &server.context.authenticator.holders().recorder
}

/// Durably records the request's credential before the response is sent, because the replica may crash right afterward.
/// Returns `None` if there is nothing to record.
pub(crate) fn record_before_answer<'a>(
    server: Arc<Server>,
    peer: &Peer,
    info: &'a RequestInfo,
) -> Option<BoxFuture<'a, ()>> {
    let due = peer.holder_if(|connection| recorder(&server).is_due(&*server, connection));
    let issues_token = info.subresource == "token";
    if due.is_none() && !issues_token {
        return None;
    }

    Some(Box::pin(async move {
        if let Some(connection) = due {
            record(&server, connection, health::is_check(&info.path)).await;
        }
        if issues_token && recorder(&server).would_forget(&format!("account/{}/{}@", info.namespace, info.name)) {
            recorder(&server).flush(&*server).await;
        }
    }))
}

/// Records a connection's holder in the store, or in a local file if that takes too long.
async fn record(server: &Arc<Server>, connection: Arc<Connection>, is_health_check: bool) {
    let (done, is_done) = oneshot::channel();
    let task_server = server.clone();
    let task_connection = connection.clone();
    scheduler::spawn(async move {
        recorder(&task_server).record(&*task_server, &task_connection).await;
        done.send(())
    });
    if timeout(if is_health_check { CHECK_TIMEOUT } else { commit_timeout(server) }, is_done).await.is_err() {
        recorder(server).record_locally(&connection).await;
    }
}

/// Removes the holders that no longer use their credential from memory.
pub fn forget_unused(server: &Server) {
    let moves_tokens = issuing_slots(&server.keys.in_use.load().keyring.rotation).any(|(kind, _)| kind == Kind::Tokens);
    let view = server.view();
    let keeps_pod = |pod: &str| moves_tokens && view.kept(&format!("pods/{pod}")).is_some();
    server.context.authenticator.holders().forget_unused(keeps_pod);
}

/// The answer to [`Call::Holders`].
pub async fn seen(server: &Arc<Server>) -> Result<Seen> {
    own_kubeconfig::record(server).await;
    if !recorder(server).report(&**server).await {
        return Err(ApiError::unavailable("it failed to record the credential users that it has seen"));
    }
    let task_server = server.clone();
    let installation = tokio::task::spawn_blocking(move || Installation::of(&task_server)).await.ok();
    let holders = server.context.authenticator.holders();
    let view = server.context.replica.store().view();
    let mut seen = Seen { installation, ..Seen::default() };
    let rotation = records::rotation(&view)?;
    for (kind, slot) in Vec::from_iter(issuing_slots(&rotation)) {
        let is_old = is_old(slot);
        let new_key_id = first_id(&slot.new).unwrap_or_default();
        let uses_old_key =
            |_: &str, holding: &Holding, is_in_use| is_in_use && is_old(&holding.issuer) && !holding.is_revoked(&view);
        seen.in_use.insert(kind, holders.select(&new_key_id, uses_old_key));
        seen.moved.extend(
            holders
                .select(&new_key_id, |holder, holding, _| holder.starts_with("pod/") && holding.issuer == new_key_id),
        );
    }
    Ok(seen)
}

/// For each key in the `Issue` phase, the holders that still need the old key and aren't waived.
pub(super) async fn remaining(server: &Arc<Server>, rotation: &Rotation) -> Result<BTreeMap<Kind, Remaining>> {
    let replica = &server.context.replica;
    if issuing_slots(rotation).next().is_none() {
        return Ok(BTreeMap::new());
    }
    let answers = ask_replicas(server, ANSWER_TIMEOUT).await;
    let view = kontiki_store::fresh_view(replica, Instant::now() + WRITE_TIMEOUT).await?;
    let server = server.clone();
    let rotation = rotation.clone();
    let find = move || remaining_in(&server, &view, &rotation, &answers);
    tokio::task::spawn_blocking(find).await.map_err(ApiError::internal)
}

/// Sends [`Call::Holders`] to all replicas, and waits up to `limit` for them.
pub(super) async fn ask_replicas(server: &Server, limit: Duration) -> Vec<(String, anyhow::Result<Seen>)> {
    let replica = &server.context.replica;
    let replicas = replica.members().into_iter().filter(|info| !info.is_witness());
    let ask_one = async |info: kontiki_raft::MemberInfo| {
        let answer = timeout(limit, ask(replica, info.id, &Call::Holders)).await;
        (info.member.name, answer.unwrap_or_else(|_| Err(anyhow::anyhow!("it doesn't answer"))))
    };
    join_all(replicas.map(ask_one)).await
}

/// The installations that replicas have described, by name.
pub(super) fn installations(answers: &Answers) -> BTreeMap<String, Installation> {
    answers
        .iter()
        .filter_map(|(name, answer)| Some((name.clone(), answer.as_ref().ok()?.installation.clone()?)))
        .collect()
}

/// Like [`remaining`], for a given state. Blocks, because it may decode all pods and Secrets.
pub(super) fn remaining_in(
    server: &Server,
    view: &View,
    rotation: &Rotation,
    answers: &Answers,
) -> BTreeMap<Kind, Remaining> {
    let remaining_for_slot = |(kind, slot): (Kind, &Slot)| {
        let mut remaining = reported_by_members(server, view, kind, slot, answers);
        remaining.extend(recorded_holders(view, kind, slot));
        if kind != Kind::PeerCa {
            let why = "has an unreadable record: see `kontiki status`";
            remaining.extend(records::unreadable(view).map(|holder| (holder.to_owned(), why.to_owned())));
        }
        match kind {
            Kind::Ca => remaining.extend(unseen_nodes(view)),
            Kind::Tokens => remaining.extend(token_holders(server, view, (rotation, slot), answers)),
            Kind::FrontProxyCa | Kind::PeerCa => {}
        }
        remaining.retain(|holder, _| !is_waived(view, rotation, holder));
        let unknown = members(&server.context.replica, view).into_iter().filter(|member| member.is_unknown());
        let why = "has never reported its key, so it would be locked out: start it, or remove it";
        remaining.extend(unknown.filter(|_| kind == Kind::PeerCa).map(|member| (member.holder(), why.to_owned())));
        (kind, remaining)
    };
    issuing_slots(rotation).map(remaining_for_slot).collect()
}

/// Each replica's name with its response to [`Call::Holders`].
pub(super) type Answers = [(String, anyhow::Result<Seen>)];

/// Members that lack the new key or didn't respond, and the clients that members see using the old key.
fn reported_by_members(server: &Server, view: &View, kind: Kind, slot: &Slot, answers: &Answers) -> Remaining {
    let behind =
        members(&server.context.replica, view).into_iter().filter(|member| member.uses(kind) && !member.has(slot));
    let mut remaining = Remaining::from_iter(behind.map(|member| (member.holder(), "has not followed".to_owned())));
    for (name, answer) in answers {
        match answer {
            Ok(seen) => {
                let in_use = seen.in_use.get(&kind).into_iter().flatten();
                remaining.extend(
                    in_use.map(|holder| {
                        (holder.clone(), format!("uses the old key at {name}, or did in the last minute"))
                    }),
                );
            }
            Err(_) if kind == Kind::PeerCa => {}
            Err(error) => {
                drop(remaining.insert(format!("member/{name}"), format!("can't report its clients: {error:#}")))
            }
        }
    }
    remaining
}

/// Holders whose stored record shows a valid credential of the old key.
fn recorded_holders(view: &View, kind: Kind, slot: &Slot) -> impl Iterator<Item = (String, String)> {
    let unmoved = (kind != Kind::PeerCa).then(|| records::unmoved(view, slot, Time::now().seconds));
    let mut unmoved = Vec::from_iter(unmoved.into_iter().flatten());
    // Of an account's records, the caller keeps the last.
    unmoved.sort_by_key(|(_, why)| why.until);
    unmoved.into_iter().map(|(holder, Unmoved { until, programs, successors })| {
        let until = Time::from_unix(until);
        let why = match programs {
            _ if holder == UNRECORDED => {
                format!(
                    "represents credential users that exceeded the tracking limit or whose records were lost, until \
                     {until}"
                )
            }
            1 => format!("has an old credential that is valid until {until}"),
            _ => {
                format!(
                    "has credentials valid until {until} for up to {programs} clients, of which {successors} have \
                     moved to new ones"
                )
            }
        };
        (holder.to_owned(), why)
    })
}

/// Nodes without a holder record. They may be offline with a certificate of the old CA.
pub(super) fn unseen_nodes(view: &View) -> impl Iterator<Item = (String, String)> {
    let names = view.scan("nodes/").filter_map(|record| record.key().as_str().strip_prefix("nodes/"));
    let names = names.filter(|name| !is_user_revoked(view, &format!("system:node:{name}"), None));
    let unseen = names.map(|name| format!("node/{name}")).filter(|it| view.kept(&records::key(it)).is_none());
    unseen.map(|holder| (holder, "has not been seen with any certificate".to_owned()))
}

/// The holder names of the token Secrets whose token is from one of the slot's old keys.
pub(super) fn stale_secrets(server: &Server, view: &View, slot: &Slot) -> BTreeSet<String> {
    let is_old = is_old(slot);
    let mut stale = BTreeSet::new();
    for record in view.scan("secrets/").map(|kept| kept.open()) {
        let is_token_secret = |secret: &Value| secret["type"] == "kubernetes.io/service-account-token";
        let Some(secret) = decode_stored(&record).ok().filter(is_token_secret) else { continue };
        let token = BASE64_STANDARD.decode(secret.text_at(&["data", "token"])).unwrap_or_default();
        let token = String::from_utf8_lossy(&token);
        let signer = server.context.authenticator.service_accounts.signer_of(&token);
        // The authenticator no longer has a dropped key.
        let dropped_signer = || claimed_signer(&token).filter(|_| slot.phase == Phase::Done);
        if signer.or_else(dropped_signer).is_some_and(|id| is_old(&id)) {
            stale.insert(record.key.as_str().replacen("secrets", "secret", 1));
        }
    }
    stale
}

/// The key that a token's header names, without verifying the signature.
fn claimed_signer(token: &str) -> Option<KeyId> {
    let header = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').next()?).ok()?;
    let header: Value = serde_json::from_slice(&header).ok()?;
    Some(hex(&BASE64_URL_SAFE_NO_PAD.decode(header["kid"].as_str()?).ok()?))
}

/// Controller managers, token Secrets, pods and short-lived tokens that depend on the old service account signing key.
fn token_holders(server: &Server, view: &View, (rotation, slot): (&Rotation, &Slot), answers: &Answers) -> Remaining {
    let mut remaining = Remaining::new();
    if !server.keys.has_waited(Some(slot)) {
        remaining.insert(SHORT_TOKENS.into(), "tokens from before the change may last up to an hour".into());
    }
    // Below this level, a replica may not record restarts.
    if server.context.replica.store().level() >= LEVEL {
        let installations = installations(answers);
        for holder in signers::stale(view, slot, &installations) {
            if !rotation.is_waived(&format!("member/{}", signers::machine_of(&holder, &installations))) {
                remaining.insert(holder, "may still sign token Secrets with the old sa.key".into());
            }
        }
    }
    remaining.extend(
        stale_secrets(server, view, slot)
            .into_iter()
            .map(|holder| (holder, "has a token signed with the old key".into())),
    );

    let objects =
        |table| view.scan(table).map(|kept| kept.open()).filter_map(|it| Some((decode_stored(&it).ok()?, it)));
    let moved: BTreeSet<_> = answers.iter().flat_map(|(_, answer)| answer).flat_map(|seen| &seen.moved).collect();
    let phase_revision = view.get(ROTATION).map_or(0, |record| record.modified);
    for (pod, record) in objects("pods/").filter(|(pod, record)| record.created <= phase_revision && has_token(pod)) {
        let holder = record.key.as_str().replacen("pods", "pod", 1);
        let node = pod.text_at(&["spec", "nodeName"]);
        if !moved.contains(&holder) && !is_waived(view, rotation, &format!("node/{node}")) {
            remaining.insert(holder, format!("has no new token yet on {node}"));
        }
    }
    remaining
}

/// Whether a pod is scheduled, not finished, and mounts a service account token.
pub(super) fn has_token(pod: &Value) -> bool {
    let mut sources = pod.list_at(&["spec", "volumes"]).iter().flat_map(|it| it.list_at(&["projected", "sources"]));
    let has_ended = matches!(pod.text_at(&["status", "phase"]), "Succeeded" | "Failed");
    !has_ended
        && !pod.text_at(&["spec", "nodeName"]).is_empty()
        && sources.any(|it| it.get("serviceAccountToken").is_some())
}

/// The nodes whose last certificate has expired, or has lost its CA.
pub(super) fn locked_out_nodes(view: &View) -> Vec<Finding> {
    let finding = |(holder, mut holdings): (&str, Vec<Holding>)| {
        let holding = holdings.pop()?;
        let why = if holding.expires < Time::now().seconds {
            format!("expired at {}", Time::from_unix(holding.expires))
        } else {
            is_key_revoked(view, &holding.issuer).then(|| "was issued by a CA that was dropped".to_owned())?
        };
        let name =
            existing_node(view, holder).filter(|_| !is_user_revoked(view, &holding.user, holding.key.as_ref()))?;
        Some(NODE_LOCKED_OUT.at("", format!("the certificate of the node {name} {why}")).about(name))
    };
    readable(view, "node/").filter_map(finding).take(MAX_FINDINGS).collect()
}
