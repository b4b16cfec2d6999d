//! CronJob. `cron` parses its schedule.

use serde_json::Value;

use super::cron;
use super::spec::{check_spec, default_failure_policy, default_template, spec_warnings};
use crate::apps::{name_warning, nonnegative_fields};
use crate::core::pods;
use crate::default_gates::prepare_with_default_gates;
use crate::{Facts, Kind, copy_field, meta, reset_status, selector};
use kontiki_values::features::Gates;
use kontiki_values::field::{Errors, Path};
use kontiki_values::object::Fields;

pub struct CronJob;

/// The longest CronJob name. The controller appends 11 characters to form job names, which are limited to 63.
const MAX_CRON_NAME_BYTES: usize = 52;

impl CronJob {
    fn check(object: &Value, old: Option<&Value>, errors: &mut Errors) {
        let spec = &object["spec"];
        let path = Path::new("spec");
        let zone = spec.at(&["timeZone"]).and_then(Value::as_str);
        check_schedule(spec, zone, old, &path, errors);
        nonnegative_fields(errors, &path, spec, &["startingDeadlineSeconds"]);
        let had_zone = |zone: &str| old.is_some_and(|old| old.at(&["spec", "timeZone"]).is_some_and(|z| z == zone));
        if let Some(zone) = zone.filter(|zone| !had_zone(zone)) {
            Self::check_zone(zone, &path.child("timeZone"), errors);
        }

        let policies = &["Allow", "Forbid", "Replace"];
        match spec.text_at(&["concurrencyPolicy"]) {
            "" => errors.required(&path.child("concurrencyPolicy"), ""),
            policy if !policies.contains(&policy) => {
                errors.not_supported(&path.child("concurrencyPolicy"), policy, policies);
            }
            _ => {}
        }

        let template = path.child("jobTemplate");
        let spec_path = template.child("spec");
        let job = &spec["jobTemplate"]["spec"];
        check_spec(job, old.map(|old| &old["spec"]["jobTemplate"]["spec"]), &spec_path, errors);
        if let Some(label_selector) = job.at(&["selector"]) {
            errors.invalid(
                &spec_path.child("selector"),
                selector::shown(Some(label_selector)),
                "`selector` will be auto-generated",
            );
        }
        if job.bool_at(&["manualSelector"]) == Some(true) {
            errors.not_supported(&spec_path.child("manualSelector"), true, &["nil", "false"]);
        }
        nonnegative_fields(errors, &path, spec, &["successfulJobsHistoryLimit", "failedJobsHistoryLimit"]);
    }

    fn check_zone(zone: &str, path: &Path<'_>, errors: &mut Errors) {
        if zone.is_empty() {
            return errors.invalid(path, zone, "timeZone must be nil or non-empty string");
        }
        let unknown = || format!("unknown time zone {zone}");
        if !cron::is_time_zone_form(zone) {
            return errors.invalid(path, zone, unknown());
        }
        if zone.eq_ignore_ascii_case("Local") {
            let detail = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
            errors.invalid(path, zone, detail);
        }
        if !cron::is_time_zone(zone) {
            errors.invalid(path, zone, unknown());
        }
    }
}

/// Validates a CronJob's schedule. A time zone prefix is allowed only if the schedule of the `old` CronJob had one.
fn check_schedule(spec: &Value, zone: Option<&str>, old: Option<&Value>, path: &Path<'_>, errors: &mut Errors) {
    let schedule = spec.text_at(&["schedule"]);
    let schedule_path = path.child("schedule");
    if schedule.is_empty() {
        errors.required(&schedule_path, "");
    } else {
        if let Err(why) = cron::check_schedule(schedule) {
            errors.invalid(&schedule_path, schedule, why);
        }
        let had_zone = old.is_some_and(|old| old.text_at(&["spec", "schedule"]).contains("TZ"));
        if schedule.contains("TZ") && !had_zone {
            errors.invalid(
                &schedule_path,
                schedule,
                "cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
            );
        } else if schedule.contains("TZ") && zone.is_some() {
            errors.invalid(&schedule_path, schedule, "cannot use both timeZone field and TZ or CRON_TZ in schedule");
        }
    }
}

fn drop_stop_signals(object: &mut Value, old: Option<&Value>) {
    let path = ["spec", "jobTemplate", "spec", "template"];
    if let Some(template) = object.at_mut(&path) {
        pods::drop_stop_signals(template, old.and_then(|old| old.at(&path)));
    }
}

impl Kind for CronJob {
    fn facts(&self) -> Facts<'_> {
        Facts {
            counts_generation: true,
            meta_looks: meta::MetaPasses { finalizers: true, change: true, whole: 0 },
            ..Facts::new("batch", "CronJob")
        }
    }

    fn default(&self, object: &mut Value) {
        object.make_map(&["spec", "jobTemplate", "spec"]);
        if let Some(spec) = object.at_mut(&["spec"]) {
            if spec.text_at(&["concurrencyPolicy"]).is_empty() {
                spec.set(&["concurrencyPolicy"], "Allow");
            }
            spec.set_default("suspend", false);
            spec.set_default("successfulJobsHistoryLimit", 3);
            spec.set_default("failedJobsHistoryLimit", 1);
        }
        if let Some(job) = object.at_mut(&["spec", "jobTemplate", "spec"]) {
            default_failure_policy(job);
            default_template(job);
        }
    }

    prepare_with_default_gates!();

    fn prepare_create_with(&self, object: &mut Value, _: Gates) {
        reset_status(object);
        drop_stop_signals(object, None);
    }

    fn prepare_update_with(&self, object: &mut Value, old: &Value, _: Gates) {
        copy_field(object, old, "status");
        drop_stop_signals(object, Some(old));
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        Self::check(object, None, errors);
        let name = object.text_at(&["metadata", "name"]);
        if name.len() > MAX_CRON_NAME_BYTES {
            let metadata = Path::new("metadata");
            let detail = format!("must be no more than {MAX_CRON_NAME_BYTES} characters");
            errors.invalid(&metadata.child("name"), name, detail);
        }
    }

    fn validate_update(&self, object: &Value, old: &Value, errors: &mut Errors) {
        Self::check(object, Some(old), errors);
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings: Vec<String> = name_warning(object).filter(|_| old.is_none()).into_iter().collect();
        let generation_changed = old.is_none_or(|old| self.generation_moves(object, old));
        if generation_changed {
            warnings.extend(spec_warnings(&object["spec"]["jobTemplate"]["spec"], "spec.jobTemplate.spec"));
        }
        if old.is_some() && object.text_at(&["spec", "schedule"]).contains("TZ") {
            warnings.push(
                "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see \
                 https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                    .to_owned(),
            );
        }
        warnings
    }
}
