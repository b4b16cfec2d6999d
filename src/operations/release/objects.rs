//! Checks stored objects before a *switch* (a Kubernetes upgrade or rollback): finds those that would stop having an effect, lose a
//! field, or refer to an API version that is no longer served.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_api::discovery::{Registry, Resource, forget_false, lost_fields, split};
use kontiki_api::features::fields::lost_features;
use kontiki_api::features::{Gate, Gates};
use kontiki_api::object::Fields;
use kontiki_storage::{Kept, Record, View};
use kontiki_store::decode_stored;
use serde_json::Value;

use super::findings::Severity::{Risk, Warning};
use super::findings::{Findings, without_indexes};
use super::rehearsal::Rehearsal;
use kontiki_resources::Context;

/// Tables that can be served while the gate that gives them an effect is off.
const GATED: [(&str, Gate); 3] = [
    ("mutatingadmissionpolicies.admissionregistration.k8s.io", Gate::MutatingAdmissionPolicy),
    ("mutatingadmissionpolicybindings.admissionregistration.k8s.io", Gate::MutatingAdmissionPolicy),
    ("devicetaintrules.resource.k8s.io", Gate::DRADeviceTaintRules),
];
/// No webhook is called for these with [`Gate::ExcludeAdmissionWebhookVirtualResources`].
const REVIEW_GROUPS: [&str; 2] = ["authentication.k8s.io", "authorization.k8s.io"];

/// What is served before or after the switch, custom resources included.
pub(super) struct Side {
    pub(super) registry: Arc<Registry>,
    pub(super) gates: Gates,
}

impl Side {
    pub(super) fn of_table(&self, table: &str) -> Option<&Resource> {
        self.registry.resources().find(|resource| &*resource.table == table).map(|resource| &**resource)
    }

    /// Explains why the objects of a table have no effect. `None` if they do have one.
    fn why_ineffective(&self, table: &str) -> Option<String> {
        let release = self.gates.release();
        if self.of_table(table).is_none() {
            return Some(format!("{release} doesn't serve {table}"));
        }
        let is_off = |gate: Gate| !self.gates.is_on(gate) && gate.spec_in(release).is_some();
        let (_, gate) = GATED.iter().find(|(gated, gate)| *gated == table && is_off(*gate))?;
        Some(format!("the feature gate {gate} is off in {release}"))
    }

    /// The resources for which a webhook or policy with these rules runs.
    fn matched(&self, rules: &[&Value], is_webhook: bool) -> BTreeSet<&str> {
        let skips_reviews = is_webhook && self.gates.is_on(Gate::ExcludeAdmissionWebhookVirtualResources);
        let is_matched = |resource: &&Arc<Resource>| {
            let parts =
                [("apiGroups", &resource.group), ("apiVersions", &resource.version), ("resources", &resource.plural)];
            !(skips_reviews && REVIEW_GROUPS.contains(&&*resource.group))
                && rules.iter().any(|rule| {
                    parts.iter().all(|(list, name)| rule_lists(rule, list, name) || rule_lists(rule, list, "*"))
                })
        };
        self.registry.resources().filter(is_matched).map(|resource| &*resource.table).collect()
    }
}

/// Whether a list of a rule has this name, with or without a subresource.
fn rule_lists(rule: &Value, list: &str, name: &str) -> bool {
    rule.list_at(&[list]).iter().filter_map(Value::as_str).any(|item| item.split('/').next() == Some(name))
}

/// Checks every stored object. `sides` describes the current release and the target release.
pub(super) fn check(context: &Context, view: &View, sides: &[Side; 2], findings: &mut Findings) {
    let [current, target] = sides;
    let to = target.gates.release();
    let rehearsal = Rehearsal { context, view, sides };
    let stored = sides.iter().flat_map(|side| side.registry.resources()).filter(|resource| resource.stored.is_some());
    for table in stored.map(|resource| &*resource.table).collect::<BTreeSet<_>>() {
        let records = view.scan(&format!("{table}/")).map(Kept::open);
        let (severity, finding) = match (current.why_ineffective(table), target.why_ineffective(table)) {
            (Some(_), Some(_)) => continue,
            (None, Some(why)) => (Risk, format!("{why}, so these would have no effect")),
            (Some(_), None) => (Warning, format!("these {table} have no effect now, but would take effect in {to}")),
            (None, None) => {
                let (Some(before), Some(after)) = (current.of_table(table), target.of_table(table)) else { continue };
                for record in records {
                    let Ok(object) = decode_stored(&record) else { continue };
                    rehearsal.check([before, after], &object, &record, findings);
                    check_references(sides, &object, &record, findings);
                    if after.custom().is_none() {
                        check_fields(sides, after, object, &record, findings);
                    }
                }
                continue;
            }
        };
        records.for_each(|record| findings.add_record(severity, finding.clone(), &record));
    }
}

/// Reports the fields of an object that the target release lacks or disables.
fn check_fields(
    [current, target]: &[Side; 2],
    resource: &Resource,
    mut object: Value,
    record: &Record,
    findings: &mut Findings,
) {
    let to = target.gates.release();
    let table = &*resource.table;
    // Ignore default values that match the behavior of a release without the field.
    forget_false(&mut object);
    let unavailable = ["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"];
    if object.int_at(&unavailable) == Some(1) {
        object.take_at(&unavailable);
    }
    for path in lost_fields(to, table, &object).unwrap_or_default() {
        let field = without_indexes(&path);
        findings.add_record(Risk, format!("{to} has no field {field}, so these {table} would lose it"), record);
    }
    for gate in lost_features(current.gates, target.gates, &resource.group, &resource.kind, &object) {
        let finding = format!(
            "the feature gate {gate} is off in {to}, so new objects lose the fields for it that these {table} use"
        );
        findings.add_record(Risk, finding, record);
    }
}

/// Reports an object's references to API versions that the target release doesn't serve.
fn check_references([current, target]: &[Side; 2], object: &Value, record: &Record, findings: &mut Findings) {
    let to = target.gates.release();
    let table = record.key.table();
    let is_gone = |api_version: &str, kind: &str| {
        let (group, version) = split(api_version);
        let is_served = |side: &Side| side.registry.find_kind(group, version, kind).is_some();
        is_served(current) && !is_served(target)
    };
    // Helm and other deployers keep manifests that they need again, however long ago they were applied.
    for entry in object.list_at(&["metadata", "managedFields"]) {
        let manager = entry.text_at(&["manager"]);
        let version = entry.text_at(&["apiVersion"]);
        if is_gone(version, object.text_at(&["kind"])) {
            let finding = format!("{to} doesn't serve {version}, in which {manager} has written these {table}");
            findings.add_record(Warning, finding, record);
        }
    }
    let owners = object.list_at(&["metadata", "ownerReferences"]).iter().map(|owner| (owner, "owner"));
    for (named, role) in owners.chain(object.at(&["spec", "paramKind"]).map(|kind| (kind, "parameters"))) {
        let version = named.text_at(&["apiVersion"]);
        let kind = named.text_at(&["kind"]);
        if is_gone(version, kind) {
            findings.add_record(
                Risk,
                format!("{to} doesn't serve {version} {kind}, the {role} of these {table}"),
                record,
            );
        }
    }
    if !table.ends_with(".admissionregistration.k8s.io") {
        return;
    }
    let webhooks = object.list_at(&["webhooks"]).iter().map(|webhook| (webhook.list_at(&["rules"]), true));
    let policies =
        ["matchConstraints", "matchResources"].map(|by| (object.list_at(&["spec", by, "resourceRules"]), false));
    for (rules, is_webhook) in webhooks.chain(policies) {
        let all: Vec<&Value> = rules.iter().collect();
        // A rule for all groups doesn't depend on any particular resource.
        let specific: Vec<&Value> = rules.iter().filter(|rule| !rule_lists(rule, "apiGroups", "*")).collect();
        let before = current.matched(&specific, is_webhook);
        let after = target.matched(&all, is_webhook);
        for missed in before.difference(&after).filter(|missed| target.of_table(missed).is_some()) {
            findings.add_record(Risk, format!("in {to}, {missed} would no longer be checked by these {table}"), record);
        }
    }
}
