//! Checks writes before a *switch* (a Kubernetes upgrade or rollback): finds stored objects that the target release would reject.
//!
//! A *rehearsal* validates each object with the feature gates of both releases, and ignores the errors that both report. The
//! object therefore needn't be completed by admission plugins or controllers first.

use kontiki_api::codec::decode;
use kontiki_api::discovery::{Resource, split};
use kontiki_api::field::Errors;
use kontiki_api::kinds::{drop_disabled, meta};
use kontiki_api::object::Fields;
use kontiki_storage::{Record, View};
use kontiki_store::decode_stored;
use serde_json::{Value, json};

use super::findings::{Findings, Severity, without_indexes};
use super::objects::Side;
use kontiki_resources::Context;

/// Where the built-in kinds have a template of pods. Custom resources mostly follow them.
const TEMPLATES: [&[&str]; 3] = [&["spec", "template"], &["spec", "jobTemplate", "spec", "template"], &["template"]];

#[derive(Clone, Copy)]
enum Write {
    Create,
    /// An update of the object and of its status that changes nothing.
    Update,
}

/// A validation error: an identifier of the violated rule, which is the same in all releases, and the message, which may not be.
type Rejection = (String, String);

pub(super) struct Rehearsal<'a> {
    pub(super) context: &'a Context,
    pub(super) view: &'a View,
    /// The current release and the target release.
    pub(super) sides: &'a [Side; 2],
}

impl Rehearsal<'_> {
    /// `resources` are those of the object before and after the switch.
    pub(super) fn check(&self, resources: [&Resource; 2], object: &Value, record: &Record, findings: &mut Findings) {
        let to = self.sides[1].gates.release();
        let table = record.key.table();
        let severity = if has_ended(table, object) { Severity::Warning } else { Severity::Risk };
        let pods = self.new_pod_rejections(object).unwrap_or_default();
        let updates = self.new_rejections(resources, Write::Update, object);
        for (what, rejections) in [("the pods", &pods), ("every update", &updates)] {
            for why in rejections {
                findings.add_record(severity, format!("{to} would reject {what} of these {table} ({why})"), record);
            }
        }
        if pods.is_empty() && updates.is_empty() {
            // Controllers replace their pods, whatever their own kind, and make claims from templates.
            let is_needed =
                table == "pods" && has_controller(object) || table == "resourceclaimtemplates.resource.k8s.io";
            let severity = if is_needed { severity } else { Severity::Warning };
            for why in self.new_rejections(resources, Write::Create, object) {
                findings.add_record(
                    severity,
                    format!("{to} would reject these {table} if they were recreated ({why})"),
                    record,
                );
            }
        }
    }

    /// The new errors for pods created from the object's pod template. `None` if it has no template.
    fn new_pod_rejections(&self, object: &Value) -> Option<Vec<String>> {
        let mut templates = TEMPLATES.iter().filter_map(|path| object.at(path));
        let template = templates.find(|template| template.at(&["spec", "containers"]).is_some())?;
        let [current, target] = self.sides.each_ref().map(|side| side.registry.find("", "v1", "pods"));
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": template["metadata"], "spec": template["spec"]});
        // The template of a custom resource may have any types.
        let mut pod = decode(current?.node(), pod.to_string().as_bytes()).ok()?.value;
        pod.set(&["metadata", "name"], "pod");
        pod.set(&["metadata", "namespace"], object.text_at(&["metadata", "namespace"]));
        Some(self.new_rejections([&**current?, &**target?], Write::Create, &pod))
    }

    /// The errors that the write would get only after the switch.
    fn new_rejections(&self, resources: [&Resource; 2], write: Write, object: &Value) -> Vec<String> {
        let mut after = self.rejections(&self.sides[1], resources[1], write, object);
        if !after.is_empty() {
            let before = self.rejections(&self.sides[0], resources[0], write, object);
            after.retain(|(rule, _)| before.iter().all(|(known, _)| known != rule));
        }
        after.into_iter().map(|(_, why)| why).collect()
    }

    fn rejections(&self, side: &Side, resource: &Resource, write: Write, object: &Value) -> Vec<Rejection> {
        // Each version of a custom resource has its own schema.
        let (group, version) = split(object.text_at(&["apiVersion"]));
        let resource = match side.registry.find(group, version, &resource.plural) {
            Some(exact) => &**exact,
            None if resource.custom().is_some() => return Vec::new(),
            None => resource,
        };
        let rules = resource.rules();
        let gates = side.gates;
        let mut object = object.clone();
        rules.default_with(&mut object, gates);
        if let Write::Create = write {
            drop_disabled(rules, gates, &mut object, None);
        }
        resource.canonicalize(&mut object);
        let mut errors = Errors::under(gates).allowing_privileged(self.context.allow_privileged);
        let mut found = Vec::new();
        match write {
            Write::Create => {
                meta::validate_create(rules, resource.namespaced, &object, &mut errors);
                rules.validate(&object, &mut errors);
                if &*resource.table == "pods" {
                    found = self.pod_security(side, &object);
                }
            }
            Write::Update => {
                meta::validate_update(rules, resource.namespaced, &object, &object, &mut errors);
                rules.validate_update(&object, &object, &mut errors);
                rules.validate_status_update(&object, &object, &mut errors);
            }
        }
        found.extend(errors.kept().iter().map(|error| {
            let detail = if error.detail.is_empty() { error.body() } else { error.detail.clone() };
            // The further lines show the place in an expression.
            let field = without_indexes(&error.field);
            let detail = detail.lines().next().unwrap_or_default();
            (format!("{} {:?}", error.field, error.kind), format!("{field}: {detail}"))
        }));
        found
    }

    fn pod_security(&self, side: &Side, pod: &Value) -> Vec<Rejection> {
        let namespace = self.view.get(&format!("namespaces/{}", pod.text_at(&["metadata", "namespace"])));
        let Some(Ok(namespace)) = namespace.map(|record| decode_stored(record)) else { return Vec::new() };
        let reasons = self.context.admission.pod_security_refusals(side.gates.release(), &namespace, pod);
        reasons.into_iter().map(|reason| (reason.clone(), format!("Pod Security: {reason}"))).collect()
    }
}

fn has_controller(object: &Value) -> bool {
    object.list_at(&["metadata", "ownerReferences"]).iter().any(|owner| owner.bool_at(&["controller"]) == Some(true))
}

/// Whether an object belongs to a finished workload. Fixing the workload doesn't remove it, so it must not block the switch.
fn has_ended(table: &str, object: &Value) -> bool {
    let is_end = |condition: &Value| {
        matches!(condition.text_at(&["type"]), "Complete" | "Failed") && condition.text_at(&["status"]) == "True"
    };
    // It takes an update to remove a finalizer.
    object.list_at(&["metadata", "finalizers"]).is_empty()
        && match table {
            "replicasets.apps" => has_controller(object) && object.int_at(&["spec", "replicas"]) == Some(0),
            "jobs.batch" => object.list_at(&["status", "conditions"]).iter().any(is_end),
            "pods" => matches!(object.text_at(&["status", "phase"]), "Succeeded" | "Failed"),
            _ => false,
        }
}
