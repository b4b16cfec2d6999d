//! Changes the Kubernetes version that the cluster serves, for `kontiki upgrade` and for a replica whose flag or image has
//! changed. See `docs/operations/upgrade-kubernetes.md`.
//!
//! Here, a *release* is a Kubernetes minor version, and a *switch* is an upgrade or a rollback. An upgrade can be rolled back
//! until it is *finalized*.
//!
//! The checks are in `preflight` (members, clients and components), `objects`, `rehearsal` (writes) and `permissions`.

mod findings;
pub(crate) mod kubeadm;
mod objects;
mod permissions;
pub(crate) mod preflight;
mod rehearsal;
pub mod report;
pub mod statement;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Method, Response};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::release::Release;
use kontiki_api::time::unix_now;
use kontiki_base::request::Query;
use kontiki_server::paths::pretty;
use kontiki_storage::{Condition, Outcome, Revision, Transaction, View, Write};
use kontiki_store::{fresh_view, internal};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use findings::Findings;
use kontiki_resources::Context;
use kontiki_resources::api_use::Uses;
use kontiki_resources::release::{CURRENT, PREVIOUS, stored};
use kontiki_resources::respond::Body;
use objects::Side;
pub use preflight::wrong_step;
use report::Report;
use statement::Statement;

/// GET returns a [`Report`]. POST switches to the release `to`, also with `dryRun` and `force`, and returns a [`Verdict`].
pub const RELEASE: &str = "/kontiki/release";
/// DELETE finalizes the last upgrade, and returns a [`Report`].
pub const WAY_BACK: &str = "/kontiki/release/previous";

/// For a read barrier or a write, which may have to wait for an election.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of an attempt to switch.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Verdict {
    pub from: String,
    pub to: String,
    /// These prevent the switch.
    pub obstacles: Vec<String>,
    /// What would break. The operator may accept it.
    pub risks: Vec<String>,
    pub warnings: Vec<String>,
    /// The members that don't answer.
    pub silent: Vec<String>,
    /// The revision of the switch, if it was made.
    pub revision: Option<Revision>,
}

#[derive(Clone, Copy, Default)]
pub struct Options {
    pub dry_run: bool,
    pub force: bool,
}

pub(super) async fn answer(context: &Arc<Context>, head: &Parts, path: &str, query: &Query) -> Result<Response<Body>> {
    let answer = match (path, &head.method) {
        (RELEASE, &Method::POST) => {
            let to = query.text("to").parse().map_err(ApiError::bad_request)?;
            let options = Options { dry_run: query.flag("dryRun"), force: query.flag("force") };
            serde_json::to_value(switch(context, to, options).await?)
        }
        (RELEASE, &Method::GET) | (WAY_BACK, &Method::DELETE) => {
            if path == WAY_BACK {
                finalize(context).await?;
            }
            fresh_view(&context.replica, Instant::now() + STORE_TIMEOUT).await?;
            serde_json::to_value(Report::of(context))
        }
        _ => return Err(ApiError::method_not_allowed()),
    };
    Ok(pretty(&answer.map_err(ApiError::internal)?))
}

/// Runs the preflight checks, and switches to `to` if they pass.
pub async fn switch(context: &Arc<Context>, to: Release, options: Options) -> Result<Verdict> {
    loop {
        let view = fresh_view(&context.replica, Instant::now() + STORE_TIMEOUT).await?;
        let from = stored(&view).map_err(ApiError::internal)?;
        let from = from.ok_or_else(|| ApiError::unavailable("the cluster is still bootstrapping"))?;
        let mut verdict = check(context, &view, from, to).await?;
        let is_blocked = !verdict.obstacles.is_empty() || (!verdict.risks.is_empty() && !options.force);
        if from == to || options.dry_run || is_blocked {
            return Ok(verdict);
        }
        let rollback_target =
            if to > from { put(PREVIOUS, from.to_string()) } else { Write::Delete { key: PREVIOUS.into() } };
        let transaction = Transaction {
            conditions: vec![unchanged(&view, CURRENT), unchanged(&view, PREVIOUS)],
            writes: vec![rollback_target, put(CURRENT, to.to_string())],
        };
        // After a conflict, somebody else has switched or finalized.
        if let Outcome::Committed { revision } =
            context.proposer.propose(transaction, Instant::now() + STORE_TIMEOUT).await?
        {
            tracing::warn!(revision, "switched the cluster from Kubernetes {from} to {to}");
            verdict.risks.iter().for_each(|risk| tracing::warn!("the version change was forced, although {risk}"));
            verdict.revision = Some(revision);
            return Ok(verdict);
        }
    }
}

/// Collects everything that the switch would break.
async fn check(context: &Arc<Context>, view: &View, from: Release, to: Release) -> Result<Verdict> {
    let mut verdict = Verdict { from: from.to_string(), to: to.to_string(), ..Verdict::default() };
    if let Some(wrong) = wrong_step(view, from, to) {
        return Ok(Verdict { obstacles: vec![wrong], ..verdict });
    }
    let mut levels = BTreeMap::new();
    for status in context.replica.cluster_status().await {
        match status {
            Ok(status) => drop(levels.insert(status.name, status.level)),
            Err(missing) => verdict.silent.push(missing.name),
        }
    }
    if from == to {
        return Ok(verdict);
    }
    let statements = Statement::all(&context.replica, view);
    let releases = context.types.releases();
    verdict.obstacles = preflight::members(context.replica.store().level(), &levels, &statements, to);
    verdict.risks = verdict
        .silent
        .iter()
        .map(|name| format!("{name} doesn't answer, so it would change its version later"))
        .collect();
    let (current, target) = match (releases.served(from), releases.served(to)) {
        (Ok(current), Ok(target)) => (current, target),
        // This replica's statement normally reports the same error, but it may not be stored yet.
        (Err(error), _) | (_, Err(error)) => {
            verdict.obstacles.extend(verdict.obstacles.is_empty().then(|| error.to_string()));
            return Ok(verdict);
        }
    };
    let uses = Uses::default();
    uses.extend(releases.uses.recent(unix_now()));
    statements.into_values().flatten().for_each(|statement| uses.extend(statement.uses));
    verdict.risks.extend(preflight::used_apis(&current.builtin, &target.builtin, to, &uses.recent(unix_now())));
    let view = view.clone();
    let context = context.clone();
    let gates = [current.chosen.gates, target.chosen.gates];
    let builtin = target.builtin.clone();
    let scan = move || {
        let before = context.types.current();
        let after = Arc::new(builtin.and_custom(before.resources().filter(|resource| resource.custom().is_some())));
        let sides = [Side { registry: before, gates: gates[0] }, Side { registry: after, gates: gates[1] }];
        let mut findings = Findings::default();
        objects::check(&context, &view, &sides, &mut findings);
        permissions::check(&context.rbac, &view, gates, &mut findings);
        findings.add_to(&mut verdict);
        preflight::skew(&view, to, &mut verdict);
        verdict
    };
    let mut verdict = tokio::task::spawn_blocking(scan).await.map_err(ApiError::internal)?;
    verdict.warnings.extend(preflight::lost_gates(gates));
    verdict.warnings.extend(to.is_preview().then(|| preview_warning(to)));
    verdict.warnings.extend(target.chosen.warnings.iter().cloned());
    Ok(verdict)
}

pub fn preview_warning(release: Release) -> String {
    format!("Kubernetes {release} is a preview: Kontiki has not been tested against that version of kube-apiserver")
}

/// Makes the last upgrade permanent by forgetting the previous release.
async fn finalize(context: &Context) -> Result<()> {
    let deadline = Instant::now() + STORE_TIMEOUT;
    let view = fresh_view(&context.replica, deadline).await?;
    let Some(record) = view.get(PREVIOUS) else { return Ok(()) };
    match context.proposer.propose(internal::delete(record), deadline).await? {
        Outcome::Committed { .. } => {
            tracing::warn!("finalized the upgrade to Kubernetes {}", context.gates().release());
            Ok(())
        }
        _ => Err(ApiError::new(409, "Conflict", "the Kubernetes version has just changed: see `kontiki status`")),
    }
}

pub fn put(key: &str, value: impl Into<bytes::Bytes>) -> Write {
    Write::Put { key: key.into(), value: value.into(), revision_at: None, expires_at: None }
}

pub fn unchanged(view: &View, key: &str) -> Condition {
    view.get(key).map_or_else(|| Condition::Absent(key.into()), |record| Condition::At(key.into(), record.modified))
}
