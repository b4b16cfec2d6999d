//! Finds what a switch to another release would break.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_api::discovery::{Registry, Resource, lost_fields};
use kontiki_api::object::Fields;
use kontiki_api::release::{Release, minor_of};
use kontiki_api::time::unix_now;
use kontiki_storage::{Record, View, level};
use kontiki_store::decode_stored;
use serde_json::Value;

use super::statement::Statement;
use crate::resources::api_use::{self, ByResource, PRECISION_SECONDS, Use};
use crate::resources::release::previous;

/// By the version skew policy, a kubelet may be this many minor releases older than the API, and a controller manager or
/// a scheduler one. None may be newer.
const KUBELET_SKEW: u32 = 3;
const CONTROLLER_SKEW: u32 = 1;
/// Their label `component` in the mirror pods of kubeadm and most distributions.
const CONTROLLERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
/// A finding names this many examples.
const MAX_EXAMPLES: usize = 5;

pub(crate) type Statements = BTreeMap<String, Option<Statement>>;

/// Why `to` is not a step that the cluster can take from `from`.
pub(crate) fn wrong_step(view: &View, from: Release, to: Release) -> Option<String> {
    match (from.next(), previous(view)) {
        _ if to == from => None,
        (Some(next), _) if to > next => {
            Some(format!("an upgrade can't skip a release: go from {from} to {next} first"))
        }
        _ if to > from => None,
        (_, Some(previous)) if to == previous => None,
        (_, Some(previous)) => Some(format!("the cluster can only go back from {from} to {previous}")),
        (_, None) => Some(format!(
            "there is no way back from {from}: it only exists after an upgrade, until that is finalized or rolled back"
        )),
    }
}

/// The members that can't follow. `levels` has the feature level of each member that answers.
pub(super) fn members(has: u32, levels: &BTreeMap<String, u32>, statements: &Statements, to: Release) -> Vec<String> {
    let (needed, mut found) = (level::RELEASES, Vec::new());
    if has < needed {
        let is_held = |name: &str| matches!(statements.get(name), Some(Some(said)) if said.max_feature_level.is_some());
        let causes = levels.iter().filter(|(_, level)| **level < needed).map(|(name, _)| match is_held(name) {
            true => format!("; start {name} without --max-feature-level"),
            false => format!("; upgrade Kontiki on {name}"),
        });
        let causes = Some(causes.collect::<String>()).filter(|causes| !causes.is_empty());
        let causes = causes.unwrap_or("; it rises when all members run".into());
        return vec![format!("this needs feature level {needed}, and the cluster is at level {has}{causes}")];
    }
    for (name, statement) in statements {
        match statement.as_ref().and_then(|said| said.refusals.get(&to.minor())) {
            Some(None) => {}
            Some(Some(why)) => found.push(format!("{name} can't serve {to}: {why}")),
            None => found
                .push(format!("{name} has not said whether it can serve {to}: wait until it is ready, or remove it")),
        }
    }
    found
}

/// The resources of `now` that `then` lacks, and that clients have used.
pub(super) fn used_apis(now: &Registry, then: &Registry, to: Release, uses: &ByResource) -> Vec<String> {
    let removed = now.resources().filter(|one| then.find(&one.group, &one.version, &one.plural).is_none());
    let client = |Use { user, agent, last }: &Use| {
        let minutes = (unix_now().saturating_sub(*last) / PRECISION_SECONDS + 1) * PRECISION_SECONDS / 60;
        let agent = if agent.is_empty() { String::new() } else { format!(" with {agent}") };
        format!("{user}{agent} in the last {minutes} minutes")
    };
    let finding = |resource: &Arc<Resource>| {
        let name = api_use::name(resource);
        let clients: Vec<String> = uses.get(&name)?.iter().map(client).collect();
        let successor = then.resources().find(|other| other.table == resource.table);
        let advice = successor.map(|other| format!("; use {}", other.api_version())).unwrap_or_default();
        Some(format!("{to} doesn't serve {name}, which was used by {}{advice}", examples(&clients)))
    };
    removed.filter_map(finding).collect()
}

/// The objects that `then` would not serve, and the fields that it would drop. Reads all built-in objects.
pub(super) fn lost_data(view: &View, now: &Registry, then: &Registry, to: Release) -> Vec<String> {
    let tables: BTreeSet<&str> = now.resources().filter(|one| one.stored.is_some()).map(|one| &*one.table).collect();
    let mut found = Vec::new();
    for table in tables {
        let records = view.prefix(&format!("{table}/"));
        if !then.resources().any(|other| &*other.table == table) {
            let names: Vec<String> = records.map(|record| name_of(record)).collect();
            if !names.is_empty() {
                found.push(format!("{to} doesn't serve {table}, so these would have no effect: {}", examples(&names)));
            }
            continue;
        }
        let mut by_field: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (record, mut object) in records.filter_map(|record| Some((record, decode_stored(record).ok()?))) {
            forget_false(&mut object);
            let fields = lost_fields(to, table, &object).unwrap_or_default();
            for field in fields.iter().map(|path| without_indexes(path)).collect::<BTreeSet<_>>() {
                by_field.entry(field).or_default().push(name_of(record));
            }
        }
        let finding = |(field, names): (String, Vec<String>)| {
            format!("{to} has no field {field}, so these {table} would lose it: {}", examples(&names))
        };
        found.extend(by_field.into_iter().map(finding));
    }
    found
}

/// A release gives its new switches the default `false`, which says nothing to a release without them.
fn forget_false(value: &mut Value) {
    match value {
        Value::Bool(false) => *value = Value::Null,
        Value::Array(items) => items.iter_mut().for_each(forget_false),
        Value::Object(fields) => fields.values_mut().for_each(forget_false),
        _ => {}
    }
}

fn without_indexes(path: &str) -> String {
    path.split(['[', ']']).step_by(2).collect::<Vec<_>>().join("[]")
}

fn name_of(record: &Record) -> String {
    record.key.as_str().split_once('/').map_or("", |(_, name)| name).to_owned()
}

/// The kubelets and controllers whose versions Kubernetes doesn't support beside an API of this release.
pub(super) fn skew(view: &View, to: Release) -> Vec<String> {
    let objects = |prefix| view.prefix(prefix).filter_map(|record| decode_stored(record).ok());
    let name = |object: &Value| object.text_at(&["metadata", "name"]).to_owned();
    let kubelets =
        objects("nodes/").map(|node| (name(&node), node.text_at(&["status", "nodeInfo", "kubeletVersion"]).to_owned()));
    let is_controller = |pod: &Value| CONTROLLERS.contains(&pod.text_at(&["metadata", "labels", "component"]));
    let controllers = objects("pods/kube-system/").filter(is_controller).filter_map(|pod| {
        let image = pod.list_at(&["spec", "containers"]).first()?.text_at(&["image"]).split('@').next()?;
        Some((name(&pod), image.rsplit_once(':')?.1.to_owned()))
    });
    let mut found = outside("the kubelets of these nodes", kubelets, KUBELET_SKEW, to);
    found.extend(outside("these controllers", controllers, CONTROLLER_SKEW, to));
    found
}

fn outside(what: &str, versions: impl Iterator<Item = (String, String)>, skew: u32, to: Release) -> Vec<String> {
    let (newest, mut old, mut new) = (u32::from(to.minor()), Vec::new(), Vec::new());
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

fn examples(all: &[String]) -> String {
    match all.split_at_checked(MAX_EXAMPLES) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => all.join(", "),
    }
}
