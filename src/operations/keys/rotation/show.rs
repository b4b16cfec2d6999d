//! The response of the rotation endpoint: the state of each key and member.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::Time;
use kontiki_base::request::Query;
use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::rotation::{Member, Phase};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::emergency;
use super::record::{read_latest, stored_rotation};
use crate::Server;
use crate::keys::authenticators::{Exposure, exposure};
use crate::keys::checklist::{self, Checklist, Item};
use crate::keys::holders::Remaining;
use crate::keys::{advice, members};

/// The response: the state of the rotation.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Shown {
    pub keys: Vec<ShownKey>,
    pub members: Vec<ShownMember>,
    /// The credentials that don't depend on the cluster's keys. `None` in a brief response, and from older releases.
    pub exposure: Option<Exposure>,
    pub is_emergency: bool,
    /// What the operator must know before confirming an emergency. Only set with the parameter `emergency`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The open checklist items as text, for clients that don't know `checklist`.
    pub steps: Vec<String>,
    /// The operator's checklist, the most urgent item first. `None` from a release without one.
    pub checklist: Option<Vec<Item>>,
    /// The single next step.
    pub next: Option<Item>,
    /// The replica that responded.
    pub replica: String,
    /// The path of that replica's `admin.kubeconfig`, and the ID of its key.
    pub admin: Option<(String, String)>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShownKey {
    pub name: Kind,
    pub phase: Phase,
    pub is_aborted: bool,
    pub is_cross_signed: bool,
    /// The holders that block the next phase, each with the reason.
    pub waits_for: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShownMember {
    pub name: String,
    pub id: u64,
    pub joined: String,
    pub is_reachable: bool,
    /// The member has applied every step so far.
    pub is_current: bool,
    pub problem: Option<String>,
    /// The member can't continue until `problem` is fixed.
    pub is_stuck: bool,
}

/// Describes the rotation. With the parameter `brief`, it omits the holders and the checklist, and needs no quorum, which an
/// emergency briefly interrupts. With `emergency`, it shows what an emergency would start from.
pub(super) async fn show(server: &Arc<Server>, query: &Query) -> Result<Shown> {
    let is_preview = query.flag("emergency");
    let is_brief = query.flag("brief");
    let replica = &server.context.replica;
    let keys = &server.keys;
    let view = replica.store().view();
    let (rotation, members) = if is_preview {
        emergency::read_latest(server).await?
    } else if is_brief {
        (stored_rotation(server, &view)?, members(replica, &view))
    } else {
        read_latest(server).await?
    };
    let mut checklist =
        if is_brief || is_preview { Checklist::default() } else { checklist::build(server, &rotation).await? };
    let shown_keys = rotation.slots.iter().map(|(kind, slot)| {
        let awaited = || rotation.awaited(*kind, slot, &members, keys.has_waited(rotation.slots.get(&Kind::Tokens)));
        let waits_for = match slot.phase {
            Phase::Trust => {
                Remaining::from_iter(awaited().into_iter().map(|it| (it.clone(), advice::awaited(&it).to_owned())))
            }
            _ => checklist.remaining.remove(kind).unwrap_or_default(),
        };
        let is_cross_signed = *kind != Kind::PeerCa && !slot.cross.is_empty();
        ShownKey { name: *kind, phase: slot.phase, is_aborted: slot.is_aborted, is_cross_signed, waits_for }
    });
    let shown_keys = shown_keys.collect();
    let member = |member: &Member| {
        let report = member.report.clone().unwrap_or_default();
        let has_data_keys = member.is_witness || report.data_keys == rotation.data_keys;
        ShownMember {
            name: member.name.clone(),
            id: member.id,
            joined: match (&member.report, report.has_joined) {
                (None, _) => "unknown".to_owned(),
                (_, true) => Time::from_unix(report.since).to_string(),
                (_, false) => format!("before {}", Time::from_unix(report.since)),
            },
            is_reachable: member.is_reachable,
            is_current: has_data_keys
                && rotation.slots.iter().all(|(kind, slot)| !member.uses(*kind) || member.has(slot)),
            problem: report.problem,
            is_stuck: report.is_stuck,
        }
    };
    let path = keys.in_use.load().admin.clone();
    let admin =
        move || Some((path.as_ref()?.display().to_string(), first_id(&Kubeconfig::read(&path?).ok()?.client?.0)?));
    Ok(Shown {
        warnings: if is_preview { emergency::warnings(server) } else { Vec::new() },
        keys: shown_keys,
        members: members.iter().map(member).collect(),
        exposure: (!is_brief).then(|| exposure(server, &replica.store().view())),
        is_emergency: rotation.is_emergency(),
        steps: checklist.visible().filter(|item| item.is_open()).map(Item::to_step).collect(),
        checklist: Some(checklist.visible().cloned().collect()),
        next: checklist.next().cloned(),
        replica: replica.name().to_owned(),
        admin: spawn_blocking(admin).await.map_err(ApiError::internal)?,
    })
}
