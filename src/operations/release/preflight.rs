//! Checks members, clients and components before a *switch* (a Kubernetes upgrade or rollback). A *release* is a Kubernetes minor
//! version, and a member's *statement* is its stored record of the releases that it can serve.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_api::discovery::{Registry, Resource};
use kontiki_api::features::{Gate, Gates, Support};
use kontiki_api::object::Fields;
use kontiki_api::release::{Release, minor_of};
use kontiki_api::time::unix_now;
use kontiki_storage::{View, level};
use kontiki_store::decode_stored;
use serde_json::Value;

use super::Verdict;
use super::findings::examples;
use super::statement::Statement;
use kontiki_resources::api_use::{self, ByResource, PRECISION_SECONDS, Use};
use kontiki_resources::release::previous;

/// By the version skew policy, a kubelet may be this many minor releases older than the API, and a controller manager or
/// a scheduler one. None may be newer.
pub(crate) const KUBELET_SKEW: u32 = 3;
pub(crate) const CONTROLLER_SKEW: u32 = 1;
/// Their label `component` in the mirror pods of kubeadm and most distributions.
const CONTROLLERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
const LEASES: &str = "leases.coordination.k8s.io/kube-system/";

pub(crate) type Statements = BTreeMap<String, Option<Statement>>;

/// Why `to` is not a step that the cluster can take from `from`.
pub fn wrong_step(view: &View, from: Release, to: Release) -> Option<String> {
    match (from.next(), previous(view)) {
        _ if to == from => None,
        (Some(next), _) if to > next => {
            Some(format!("an upgrade can't skip a minor version: go from {from} to {next} first"))
        }
        _ if to > from => None,
        (_, Some(previous)) if to == previous => None,
        (_, Some(previous)) => Some(format!("the cluster can only roll back from {from} to {previous}")),
        (_, None) => Some(format!(
            "can't roll back from {from}: a rollback is only possible after an upgrade that has not been finalized or \
             rolled back"
        )),
    }
}

/// The members that can't follow. `levels` has the feature level of each member that answers.
pub(super) fn members(
    cluster_level: u32,
    levels: &BTreeMap<String, u32>,
    statements: &Statements,
    to: Release,
) -> Vec<String> {
    let needed = level::RELEASES;
    let mut obstacles = Vec::new();
    if cluster_level < needed {
        let is_held =
            |name: &str| matches!(statements.get(name), Some(Some(statement)) if statement.max_feature_level.is_some());
        let causes = levels.iter().filter(|(_, level)| **level < needed).map(|(name, _)| {
            if is_held(name) {
                format!("; start {name} without --max-feature-level")
            } else {
                format!("; upgrade Kontiki on {name}")
            }
        });
        let causes = Some(causes.collect::<String>()).filter(|causes| !causes.is_empty());
        let causes = causes.unwrap_or("; the level rises once all members are running".into());
        return vec![format!("this needs feature level {needed}, and the cluster is at level {cluster_level}{causes}")];
    }
    for (name, statement) in statements {
        match statement.as_ref().and_then(|statement| statement.refusals.get(&to.minor())) {
            Some(None) => {}
            Some(Some(why)) => obstacles.push(format!("{name} can't serve {to}: {why}")),
            None => obstacles.push(format!(
                "{name} has not reported whether it can serve {to}: wait until it is ready, or remove it"
            )),
        }
    }
    obstacles
}

/// Reports the resources that clients have recently used, and that the target release doesn't serve.
pub(super) fn used_apis(current: &Registry, target: &Registry, to: Release, uses: &ByResource) -> Vec<String> {
    let removed = current
        .resources()
        .filter(|resource| target.find(&resource.group, &resource.version, &resource.plural).is_none());
    let client = |Use { user, agent, last }: &Use| {
        let minutes = (unix_now().saturating_sub(*last) / PRECISION_SECONDS + 1) * PRECISION_SECONDS / 60;
        let agent = if agent.is_empty() { String::new() } else { format!(" with {agent}") };
        format!("{user}{agent} in the last {minutes} minutes")
    };
    let finding = |resource: &Arc<Resource>| {
        let name = api_use::name(resource);
        let clients: Vec<String> = uses.get(&name)?.iter().map(client).collect();
        let successor = target.resources().find(|other| other.table == resource.table);
        let advice = successor.map(|other| format!("; use {}", other.api_version())).unwrap_or_default();
        Some(format!("{to} doesn't serve {name}, which was used by {}{advice}", examples(&clients)))
    };
    removed.filter_map(finding).collect()
}

/// Warns of feature gates that would turn off. Many gates only affect requests, so stored objects don't show whether they are used.
pub(super) fn lost_gates([current, target]: [Gates; 2]) -> Option<String> {
    let is_lost = |gate: &Gate| current.is_on(*gate) && !target.is_on(*gate) && gate.support() == Support::Switched;
    let lost: Vec<&str> =
        Gate::specs_in(current.release()).map(|spec| spec.gate).filter(is_lost).map(Gate::name).collect();
    let to = target.release();
    let names = lost.join(", ");
    (!lost.is_empty()).then(|| format!("clients may rely on these feature gates, which are off in {to}: {names}"))
}

/// Adds the kubelets and controllers whose versions Kubernetes doesn't support beside an API of this release.
pub(super) fn skew(view: &View, to: Release, verdict: &mut Verdict) {
    let objects = |prefix| view.scan(prefix).filter_map(|record| decode_stored(&record.open()).ok());
    let name = |object: &Value| object.text_at(&["metadata", "name"]).to_owned();
    let kubelets =
        objects("nodes/").map(|node| (name(&node), node.text_at(&["status", "nodeInfo", "kubeletVersion"]).to_owned()));
    let is_controller = |pod: &Value| CONTROLLERS.contains(&pod.text_at(&["metadata", "labels", "component"]));
    let controllers = objects("pods/kube-system/").filter(is_controller).filter_map(|pod| {
        let image = pod.list_at(&["spec", "containers"]).first()?.text_at(&["image"]).split('@').next()?;
        Some((name(&pod), image.rsplit_once(':')?.1.to_owned()))
    });
    let controllers: Vec<_> = controllers.filter(|(_, version)| minor_of(version).is_some()).collect();
    if controllers.is_empty() && CONTROLLERS.iter().any(|name| view.get(&format!("{LEASES}{name}")).is_some()) {
        verdict.warnings.push(format!(
            "no pod shows the versions of the controller manager and the scheduler: they must be 1.{} or {to}",
            u32::from(to.minor()) - CONTROLLER_SKEW
        ));
    }
    verdict.risks.extend(skew_violations("the kubelets of these nodes", kubelets, KUBELET_SKEW, to));
    verdict.risks.extend(skew_violations("these controllers", controllers.into_iter(), CONTROLLER_SKEW, to));
}

fn skew_violations(
    what: &str,
    versions: impl Iterator<Item = (String, String)>,
    skew: u32,
    to: Release,
) -> Vec<String> {
    let newest = u32::from(to.minor());
    let mut old = Vec::new();
    let mut new = Vec::new();
    let oldest = newest - skew;
    for (name, version) in versions {
        match minor_of(&version) {
            Some(minor) if minor < oldest => old.push(format!("{name} ({version})")),
            Some(minor) if minor > newest => new.push(format!("{name} ({version})")),
            _ => {}
        }
    }
    let findings = [("old", old), ("new", new)].into_iter().filter(|(_, names)| !names.is_empty());
    let finding = |(how, names): (&str, Vec<String>)| {
        format!("{what} are too {how} for {to}, which supports 1.{oldest} to {to}: {}", examples(&names))
    };
    findings.map(finding).collect()
}
