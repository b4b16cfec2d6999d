//! The server side of `kontiki support-bundle`.
//!
//! A member's *diagnostics* are its settings, metrics, certificate dates and recent log. Every replica serves those of all members,
//! because a witness has no API, and because an operator may reach only a load balancer. What must never happen:
//!
//! - A key, a token or the content of an object leaves a member. Everything passes through [`redact`] first.
//! - A request waits for a quorum, or without a time limit for a member or a disk.

pub mod recent_log;
pub mod redact;

use std::collections::BTreeMap;
use std::time::Duration;

use http::Response;
use kontiki_api::error::{ApiError, Result};
use kontiki_raft::Replica;
use kontiki_resources::respond::Body;
use kontiki_server::paths::with_type;
use serde::{Deserialize, Serialize};

use self::redact::Redactor;
use crate::Server;
use crate::keys::Call;

/// The path of a member's [`Diagnostics`], without the member's name at the end.
pub const DIAGNOSTICS: &str = "/kontiki/diagnostics/";
/// How long a replica waits for another member. Slow links get more time.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);

/// One member's part of a support bundle, already redacted.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnostics {
    /// The value of each flag, including defaults and values inherited from the cluster.
    pub settings: BTreeMap<String, String>,
    /// In Prometheus' text format.
    pub metrics: String,
    /// `None` if reading the files hangs.
    pub certificates: Option<Vec<CertificateDates>>,
    pub log: String,
}

/// The validity period of a certificate in one of the member's files.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateDates {
    pub file: String,
    pub common_name: String,
    pub is_authority: bool,
    pub not_before: String,
    pub not_after: String,
}

/// A redactor that keeps the names and peer addresses of the current members.
pub fn redactor_for(replica: &Replica) -> Redactor {
    Redactor::keeping(replica.members().into_iter().flat_map(|info| [info.member.name, info.member.address]))
}

/// Responds with the diagnostics of the member `name`, which may be this replica.
pub(crate) async fn answer(server: &Server, name: &str) -> Result<Response<Body>> {
    let replica = &server.context.replica;
    let member = replica.members().into_iter().find(|info| info.member.name == name);
    let member = member.ok_or_else(|| ApiError::new(404, "NotFound", format!("{name:?} is not a member")))?;

    let call = serde_json::to_vec(&Call::Diagnostics).map_err(ApiError::internal)?;
    let diagnostics = replica.ask_about_keys(member.id, call.into(), MEMBER_TIMEOUT).await.map_err(|error| {
        let cause = redactor_for(replica).text(&error);
        ApiError::unavailable(format!("{name} is unreachable, busy, or has an earlier release: {cause}"))
    })?;
    Ok(with_type("application/json", diagnostics))
}
