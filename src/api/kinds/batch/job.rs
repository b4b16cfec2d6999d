//! Job.

use std::borrow::Cow;

use serde_json::{Value, json};

use super::spec::{check_spec, default_failure_policy, default_template, is_indexed, spec_warnings};
use super::status;
use crate::apps::{check_labels, name_warning};
use crate::default_gates::prepare_with_default_gates;
use crate::{Facts, Kind, Selectable, copy_field, go_struct, meta, names, quantity, selector};
use kontiki_values::features::{Gate, Gates};
use kontiki_values::field::{Errors, Path, Raw};
use kontiki_values::object::Fields;
use kontiki_values::release::Release;
use kontiki_values::rules::new_faults;

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";
const NAME_LABEL: &str = "batch.kubernetes.io/job-name";
/// The legacy names of these labels, without a domain.
const LEGACY_UID_LABEL: &str = "controller-uid";
const LEGACY_NAME_LABEL: &str = "job-name";

pub struct Job;

impl Job {
    /// Labels the pods with the name and UID of the job and selects them by UID, unless `manualSelector` is set.
    fn generate_selector(object: &mut Value) {
        if object.bool_at(&["spec", "manualSelector"]) == Some(true) {
            return;
        }
        let name = object.text_at(&["metadata", "name"]).to_owned();
        let uid = object.text_at(&["metadata", "uid"]).to_owned();
        let labels = object.make_map(&["spec", "template", "metadata", "labels"]);
        for (key, value) in
            [(LEGACY_NAME_LABEL, &name), (NAME_LABEL, &name), (LEGACY_UID_LABEL, &uid), (UID_LABEL, &uid)]
        {
            labels.entry(key).or_insert_with(|| value.as_str().into());
        }
        let match_labels = object.make_map(&["spec", "selector", "matchLabels"]);
        match_labels.entry(UID_LABEL).or_insert_with(|| uid.into());
    }

    /// Copies the labels of the template to a job without labels, and returns whether it did.
    fn inherit_template_labels(object: &mut Value) -> bool {
        if object.map_at(&["metadata", "labels"]).is_none_or(|map| map.is_empty())
            && let Some(labels) = object.at(&["spec", "template", "metadata", "labels"]).cloned()
        {
            object.set(&["metadata", "labels"], labels);
            return true;
        }
        false
    }

    /// Makes the client that creates a job the manager of the given labels.
    fn manage_labels(object: &mut Value, keys: Vec<String>) {
        let entry = object.items_mut(&["metadata", "managedFields"]).next_back();
        if let Some(entry) = entry.filter(|entry| entry.text_at(&["operation"]) == "Update")
            && !keys.is_empty()
        {
            let labels = entry.make_map(&["fieldsV1", "f:metadata", "f:labels"]);
            labels.insert(".".to_owned(), json!({}));
            labels.extend(keys.into_iter().map(|key| (format!("f:{key}"), json!({}))));
        }
    }

    /// Validates the generated labels and selector. Jobs created before labels had a domain need only the legacy ones.
    fn check_generated_selector(object: &Value, with_domain: bool, errors: &mut Errors) {
        let Some(label_selector) = object.at(&["spec", "selector"]) else { return };
        if object.bool_at(&["spec", "manualSelector"]) == Some(true) {
            return;
        }

        let name = object.text_at(&["metadata", "name"]);
        let uid = object.text_at(&["metadata", "uid"]);
        let spec = Path::new("spec");
        let template = spec.child("template");
        let metadata = template.child("metadata");
        let path = metadata.child("labels");
        let labels = object.at(&["spec", "template", "metadata", "labels"]);
        let mut expected = vec![(LEGACY_UID_LABEL, uid), (LEGACY_NAME_LABEL, name)];
        if with_domain {
            expected.extend([(UID_LABEL, uid), (NAME_LABEL, name)]);
        }

        for (key, value) in &expected {
            let detail = format!("must be '{value}'");
            match labels.and_then(|labels| labels.get(key)) {
                None => errors.required(&path.key(key), detail),
                Some(actual) if actual != value => {
                    errors.invalid(&path.key(key), labels.unwrap_or(&Value::Null), detail);
                }
                Some(_) => {}
            }
        }

        let expected: Value = expected.into_iter().collect();
        if selector::fits(Some(label_selector), Some(&expected)) == Some(false) {
            errors.invalid(
                &spec.child("selector"),
                selector::shown(Some(label_selector)),
                "`selector` not auto-generated",
            );
        }
    }

    fn check_spec_and_selector(object: &Value, old: Option<&Value>, errors: &mut Errors) {
        let spec = &object["spec"];
        let path = Path::new("spec");
        check_spec(spec, old.map(|old| &old["spec"]), &path, errors);
        let label_selector = spec.at(&["selector"]);
        match label_selector {
            None => errors.required(&path.child("selector"), ""),
            Some(label_selector) => meta::label_selector(errors, &path.child("selector"), label_selector),
        }
        let template = &spec["template"];
        let fits = selector::fits(label_selector, template.at(&["metadata", "labels"]));
        check_labels(errors, &path.child("template"), fits, Some(template));
    }

    fn check(object: &Value, old: Option<&Value>, errors: &mut Errors) {
        let expects_label =
            |key: &str| old.is_none_or(|old| old.at(&["spec", "template", "metadata", "labels", key]).is_some());
        Self::check_generated_selector(object, expects_label(NAME_LABEL) && expects_label(UID_LABEL), errors);
        Self::check_spec_and_selector(object, old, errors);
        Self::check_hostnames(object, errors);
    }

    /// Validates that the name of an indexed job leaves room for the index in its pods' hostnames.
    fn check_hostnames(object: &Value, errors: &mut Errors) {
        let completions = object.int_at(&["spec", "completions"]).unwrap_or_default();
        if is_indexed(&object["spec"]) && completions > 0 {
            // The last index has the longest hostname.
            let name = object.text_at(&["metadata", "name"]);
            let host = format!("{name}-{}", completions - 1);
            if !names::dns_label(&host).is_empty() {
                let metadata = Path::new("metadata");
                let detail = format!("will not able to create pod with invalid DNS label: {host}");
                errors.invalid(&metadata.child("name"), name, detail);
            }
        }
    }

    /// Validates a change of `completions`, which only an indexed job allows. `new` and `old` are specs.
    fn check_completions(new: &Value, old: &Value, errors: &mut Errors) {
        let spec = Path::new("spec");
        let path = spec.child("completions");
        let completions = new.at(&["completions"]);
        let old_completions = old.at(&["completions"]);
        if !is_indexed(new) {
            return meta::immutable(errors, &path, completions, old_completions);
        }
        if let Some(completions) = completions.filter(|completions| Some(*completions) != old_completions)
            && new.at(&["parallelism"]) != Some(completions)
        {
            errors.invalid(&path, completions, "can only be modified in tandem with spec.parallelism");
        }
    }

    /// Validates that the template does not change. While a job is suspended and has no active pods, its scheduling
    /// directives and container resources are mutable.
    fn check_template_change(object: &Value, old: &Value, errors: &mut Errors) {
        let suspended = old.bool_at(&["spec", "suspend"]) == Some(true);
        let unstarted = old.at(&["status", "startTime"]).is_none();
        let idle = suspended
            && old.int_at(&["status", "active"]).unwrap_or_default() == 0
            && (unstarted || status::has_condition(old, "Suspended"));
        let may_change_scheduling = if errors.gates().is_on(Gate::MutableSchedulingDirectivesForSuspendedJobs) {
            idle
        } else {
            suspended && unstarted
        };
        let spec = Path::new("spec");
        let new = &object["spec"]["template"];
        let mut expected = Cow::Borrowed(&old["spec"]["template"]);
        if may_change_scheduling {
            Self::copy_scheduling_directives(expected.to_mut(), new);
        }
        if !idle || !errors.gates().is_on(Gate::MutablePodResourcesForSuspendedJobs) {
            if quantity::differ("core/v1.PodTemplateSpec", new, &expected) {
                errors.invalid(
                    &spec.child("template"),
                    go_struct::by_value(Some(new), "core/v1.PodTemplateSpec"),
                    meta::FIELD_IMMUTABLE,
                );
            }
            return;
        }

        let new = &new["spec"];
        let mut expected = expected["spec"].clone();
        for list in ["containers", "initContainers"] {
            let new_containers = new.list_at(&[list]);
            if new_containers.len() != expected.list_at(&[list]).len() {
                continue;
            }
            for (old_container, new_container) in expected.items_mut(&[list]).zip(new_containers) {
                if old_container.text_at(&["name"]) == new_container.text_at(&["name"]) {
                    copy_field(old_container, new_container, "resources");
                }
            }
        }
        if quantity::differ("core/v1.PodSpec", new, &expected) {
            errors.invalid(
                &spec.child("template.spec"),
                go_struct::by_value(Some(new), "core/v1.PodSpec"),
                meta::FIELD_IMMUTABLE,
            );
        }
    }

    /// Copies the fields of a template that decide where its pods run.
    fn copy_scheduling_directives(template: &mut Value, from: &Value) {
        for path in [
            &["metadata", "labels"][..],
            &["metadata", "annotations"],
            &["spec", "nodeSelector"],
            &["spec", "tolerations"],
            &["spec", "schedulingGates"],
            &["spec", "affinity", "nodeAffinity"],
        ] {
            template.put(path, from.at(path).cloned());
        }
        let affinity = ["spec", "affinity"];
        if from.at(&affinity).is_some() {
            template.make_map(&affinity);
        } else if template.map_at(&affinity).is_some_and(|map| map.is_empty()) {
            template.take_at(&affinity);
        }
    }
}

impl Kind for Job {
    fn facts(&self) -> Facts<'_> {
        Facts { counts_generation: true, orphans_by_default: true, ..Facts::new("batch", "Job") }
    }

    fn facts_in(&self, release: Release) -> Facts<'_> {
        if release < Release::V1_37 {
            return self.facts();
        }
        Facts { meta_looks: meta::MetaPasses { whole: 0, ..meta::MetaPasses::ALL }, ..self.facts() }
    }

    fn propagation_warning(&self) -> Option<&'static str> {
        Some(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove \
             them or set propagationPolicy=Orphan to suppress this warning",
        )
    }

    fn default(&self, object: &mut Value) {
        object.make_map(&["spec", "template"]);
        let Some(spec) = object.at_mut(&["spec"]) else { return };
        if spec.at(&["parallelism"]).is_none() {
            spec.set_default("completions", 1);
        }
        spec.set_default("parallelism", 1);
        let unlimited = spec.at(&["backoffLimitPerIndex"]).is_some();
        spec.set_default("backoffLimit", if unlimited { i64::from(i32::MAX) } else { 6 });
        spec.set_default("completionMode", "NonIndexed");
        spec.set_default("suspend", false);
        spec.set_default("manualSelector", false);
        let has_failure_policy = spec.at(&["podFailurePolicy"]).is_some();
        spec.set_default("podReplacementPolicy", if has_failure_policy { "Failed" } else { "TerminatingOrFailed" });
        default_failure_policy(spec);
        default_template(spec);
        // Inherit the template's labels only if they are final. Otherwise, `prepare_create_with` does so after
        // generating them.
        let labels = spec.at(&["template", "metadata", "labels"]);
        if spec.bool_at(&["manualSelector"]) == Some(true) || labels.is_some_and(|map| map.get(UID_LABEL).is_some()) {
            Self::inherit_template_labels(object);
        }
    }

    prepare_with_default_gates!();

    fn prepare_create_with(&self, object: &mut Value, _: Gates) {
        crate::apps::prepare_workload_create(object);
        let labels = object.map_at(&["spec", "template", "metadata", "labels"]);
        let client_label_keys: Vec<String> = labels.into_iter().flat_map(|labels| labels.keys().cloned()).collect();
        Self::generate_selector(object);
        if Self::inherit_template_labels(object) {
            Self::manage_labels(object, client_label_keys);
        }
    }

    fn prepare_update_with(&self, object: &mut Value, old: &Value, _: Gates) {
        crate::apps::prepare_workload_update(object, old);
        Self::inherit_template_labels(object);
    }

    /// kube-apiserver defaults the labels twice: from the template in the request, and from the stored template on each
    /// read.
    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        Self::inherit_template_labels(object);
        copy_field(object, old, "spec");
        Self::inherit_template_labels(object);
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        Self::check(object, None, errors);
    }

    /// Before 1.37, upstream also validates an update like a new job. It then reports the errors of the spec twice, and
    /// requires the generated labels.
    fn validate_update(&self, object: &Value, old: &Value, errors: &mut Errors) {
        new_faults(errors, object, Some(old), &["spec.selector"], |object, errors| {
            if errors.gates().release() < Release::V1_37 {
                Self::check(object, Some(old), errors);
            } else {
                Self::check_hostnames(object, errors);
            }
            Self::check_spec_and_selector(object, Some(old), errors);
        });

        let new = &object["spec"];
        let old_spec = &old["spec"];
        Self::check_completions(new, old_spec, errors);
        let spec = Path::new("spec");
        let immutable = |errors: &mut Errors, field: &str, shown: fn(Option<&Value>) -> Raw| {
            if new.at(&[field]) != old_spec.at(&[field]) {
                errors.invalid(&spec.child(field), shown(new.at(&[field])), meta::FIELD_IMMUTABLE);
            }
        };
        let as_json = |value: Option<&Value>| Raw(value.map_or("null".to_owned(), Value::to_string));
        immutable(errors, "selector", selector::shown);
        Self::check_template_change(object, old, errors);
        immutable(errors, "completionMode", as_json);
        immutable(errors, "podFailurePolicy", |value| go_struct::pointer(value, "batch/v1.PodFailurePolicy"));
        immutable(errors, "backoffLimitPerIndex", as_json);
        immutable(errors, "managedBy", as_json);
        immutable(errors, "successPolicy", |value| go_struct::pointer(value, "batch/v1.SuccessPolicy"));
    }

    fn validate_status_update(&self, object: &Value, old: &Value, errors: &mut Errors) {
        status::check_change(object, old, errors);
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let name = name_warning(object).filter(|_| old.is_none());
        let generation_changed = old.is_none_or(|old| self.generation_moves(object, old));
        let spec = generation_changed.then(|| spec_warnings(&object["spec"], "spec"));
        name.into_iter().chain(spec.into_iter().flatten()).collect()
    }

    fn selectable(&self) -> &'static [Selectable] {
        &[("status.successful", |object| object.int_at(&["status", "succeeded"]).unwrap_or_default().to_string())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::spec::check_completion_mode;
    use crate::fixtures::validated;

    fn job(spec: Value) -> Value {
        let mut job = json!({"metadata": {"name": "a", "uid": "u"}, "spec": spec});
        job["spec"]["template"] =
            json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
        Job.default(&mut job);
        Job.prepare_create(&mut job);
        job
    }

    #[test]
    fn job_selector_is_generated() {
        let mut own = job(json!({}));
        assert_eq!(own["spec"]["selector"]["matchLabels"], json!({UID_LABEL: "u"}));
        assert_eq!(own["spec"]["template"]["metadata"]["labels"][LEGACY_NAME_LABEL], "a");
        assert_eq!(own["spec"]["completions"], 1);
        own["spec"]["template"]["metadata"]["labels"][NAME_LABEL] = "b".into();
        let said = validated(&Job, &own);
        assert_eq!(said.len(), 1);
        assert!(said[0].starts_with("spec.template.metadata.labels[batch.kubernetes.io/job-name]: Invalid value: {"));
    }

    #[test]
    fn labels_of_the_template_are_managed_but_not_generated_ones() {
        let template = json!({"metadata": {"labels": {"app": "a"}}});
        let managed = json!([{"manager": "m", "operation": "Update", "fieldsV1": {}}]);
        let mut job =
            json!({"metadata": {"name": "a", "uid": "u", "managedFields": managed}, "spec": {"template": template}});
        Job.default(&mut job);
        assert!(job.at(&["metadata", "labels"]).is_none());
        Job.prepare_create(&mut job);
        assert_eq!(job["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
        let fields = &job["metadata"]["managedFields"][0]["fieldsV1"];
        assert_eq!(*fields, json!({"f:metadata": {"f:labels": {".": {}, "f:app": {}}}}));
        job["metadata"].take_at(&["labels"]);
        Job.default(&mut job);
        assert_eq!(job["metadata"]["labels"][UID_LABEL], "u");
    }

    #[test]
    fn completions_default_only_without_parallelism() {
        assert!(job(json!({"parallelism": 3}))["spec"].get("completions").is_none());
        assert_eq!(job(json!({"completions": 3}))["spec"]["parallelism"], 1);
        let limit = &job(json!({"completions": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1}))["spec"];
        assert_eq!(limit["backoffLimit"], i64::from(i32::MAX));
    }

    #[test]
    fn indexed_job_errors_are_in_upstream_order() {
        let spec = json!({"completionMode": "Indexed", "completions": 200_000, "parallelism": 200_000, "backoffLimitPerIndex": 1});
        let mut own = job(spec);
        let fields = |job: &Value| {
            let mut errors = Errors::default();
            check_completion_mode(&job["spec"], &Path::new("spec"), &mut errors);
            errors.kept().iter().map(|error| error.field.clone()).collect::<Vec<_>>()
        };
        assert_eq!(fields(&own), ["spec.parallelism", "spec.maxFailedIndexes", "spec.parallelism"]);
        own["spec"].take_at(&["completions"]);
        assert_eq!(fields(&own), ["spec.completions", "spec.parallelism"]);
    }

    #[test]
    fn suspended_job_allows_scheduling_changes() {
        let old = job(json!({"suspend": true}));
        let run = |change: fn(&mut Value)| {
            let mut new = old.clone();
            change(&mut new);
            let mut errors = Errors::default();
            Job::check_template_change(&new, &old, &mut errors);
            errors.kept().iter().map(|error| error.field.clone()).collect::<Vec<_>>()
        };
        assert!(run(|job| job["spec"]["template"]["spec"]["nodeSelector"] = json!({"a": "b"})).is_empty());
        assert!(
            run(|job| job["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}}))
                .is_empty()
        );
        assert_eq!(
            run(|job| job["spec"]["template"]["spec"]["containers"][0]["image"] = "y".into()),
            ["spec.template.spec"]
        );
    }
}
