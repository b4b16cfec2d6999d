//! The spec of a Job, which a CronJob's template has too.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

use super::status;
use crate::apps::nonnegative_fields;
use crate::core::pods;
use crate::{go_struct, meta, names, texts_of};
use kontiki_values::field::{Errors, Path, Raw};
use kontiki_values::object::Fields;

const MAX_PARALLELISM: i64 = 100_000;
const MAX_FAILED_INDEXES: i64 = 100_000;
/// Above this number of completions, `LARGE_JOB_LIMIT` limits parallelism and failed indexes.
const MANY_COMPLETIONS: i64 = 100_000;
const LARGE_JOB_LIMIT: i64 = 10_000;
const MAX_FAILURE_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_CONDITION_PATTERNS: usize = 20;
const MAX_SUCCESS_RULES: usize = 20;
const MAX_MANAGED_BY_BYTES: usize = 63;
const MAX_SUCCEEDED_INDEXES_BYTES: usize = 64 * 1024;

pub fn is_indexed(spec: &Value) -> bool {
    spec.text_at(&["completionMode"]) == "Indexed"
}

/// Sets the default status of pod conditions in failure rules, which is `True`.
pub(super) fn default_failure_policy(spec: &mut Value) {
    for rule in spec.items_mut(&["podFailurePolicy", "rules"]) {
        for pattern in rule.items_mut(&["onPodConditions"]) {
            if pattern.text_at(&["status"]).is_empty() {
                pattern.set(&["status"], "True");
            }
        }
    }
}

pub(super) fn default_template(spec: &mut Value) {
    spec.make_map(&["template"]);
    if let Some(template) = spec.at_mut(&["template"]) {
        pods::default_template(template);
    }
}

/// Validates the spec of a job or of a job template.
pub(super) fn check_spec(spec: &Value, old: Option<&Value>, path: &Path<'_>, errors: &mut Errors) {
    let number = |field: &str| spec.int_at(&[field]);
    nonnegative_fields(
        errors,
        path,
        spec,
        &[
            "parallelism",
            "completions",
            "activeDeadlineSeconds",
            "backoffLimit",
            "ttlSecondsAfterFinished",
            "backoffLimitPerIndex",
            "maxFailedIndexes",
        ],
    );
    let per_index = number("backoffLimitPerIndex");
    if number("maxFailedIndexes").is_some() && per_index.is_none() {
        errors.required(&path.child("backoffLimitPerIndex"), "when maxFailedIndexes is specified");
    }
    if let Some(manager) = spec.at(&["managedBy"]).and_then(Value::as_str) {
        let path = path.child("managedBy");
        names::domain_prefixed_path(errors, &path, manager);
        if manager.len() > MAX_MANAGED_BY_BYTES {
            errors.too_long(&path, MAX_MANAGED_BY_BYTES);
        }
    }
    check_completion_mode(spec, path, errors);
    if spec.at(&["podFailurePolicy"]).is_some() {
        check_failure_policy(spec, &path.child("podFailurePolicy"), errors);
    }
    if let Some(policy) = spec.at(&["successPolicy"]) {
        let path = path.child("successPolicy");
        if is_indexed(spec) {
            check_success_policy(spec, policy, &path, errors);
        } else {
            let shown = go_struct::by_value(Some(policy), "batch/v1.SuccessPolicy");
            errors.invalid(&path, shown, "requires indexed completion mode");
        }
    }
    if let Some(policy) = spec.at(&["podReplacementPolicy"]).and_then(Value::as_str) {
        let has_failure_policy = spec.at(&["podFailurePolicy"]).is_some();
        let allowed: &[&str] = if has_failure_policy { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
        if !allowed.contains(&policy) {
            errors.not_supported(&path.child("podReplacementPolicy"), policy, allowed);
        }
    }

    let template = &spec["template"];
    let template_path = path.child("template");
    pods::validate_template(template, old.map(|old| &old["template"]), &template_path, errors);
    let spec_path = template_path.child("spec");
    let restart_policy_path = spec_path.child("restartPolicy");
    match template.text_at(&["spec", "restartPolicy"]) {
        "" | "Always" => errors.required(&restart_policy_path, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.at(&["podFailurePolicy"]).is_some() => {
            errors.invalid(
                &restart_policy_path,
                "OnFailure",
                "only \"Never\" is supported when podFailurePolicy is specified",
            );
        }
        "OnFailure" | "Never" => {}
        policy => errors.not_supported(&restart_policy_path, policy, &["OnFailure", "Never"]),
    }
}

pub(super) fn check_completion_mode(spec: &Value, path: &Path<'_>, errors: &mut Errors) {
    const INDEXED: &str = "when completion mode is Indexed";
    let number = |field: &str| spec.int_at(&[field]);
    let parallelism = number("parallelism");
    let completions = number("completions");
    let max_failed_indexes = number("maxFailedIndexes");
    let per_index = number("backoffLimitPerIndex");
    let mode = spec.at(&["completionMode"]).and_then(Value::as_str);
    match mode {
        None | Some("NonIndexed") => {
            for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
                if let Some(number) = number(field) {
                    errors.invalid(&path.child(field), number, "requires indexed completion mode");
                }
            }
            return;
        }
        Some("Indexed") => {}
        Some(mode) => return errors.not_supported(&path.child("completionMode"), mode, &["NonIndexed", "Indexed"]),
    }
    if completions.is_none() {
        errors.required(&path.child("completions"), INDEXED);
    }

    let at_most = |errors: &mut Errors, field: &str, number: Option<i64>, max: i64, message_suffix: &str| {
        if let Some(number) = number.filter(|number| *number > max) {
            errors.invalid(&path.child(field), number, format!("must be less than or equal to {max}{message_suffix}"));
        }
    };
    at_most(errors, "parallelism", parallelism, MAX_PARALLELISM, &format!(" {INDEXED}"));
    if let Some(max_failed_indexes) = max_failed_indexes
        .filter(|max_failed_indexes| completions.is_some_and(|completions| *max_failed_indexes > completions))
    {
        errors.invalid(
            &path.child("maxFailedIndexes"),
            max_failed_indexes,
            "must be less than or equal to completions",
        );
    }
    at_most(errors, "maxFailedIndexes", max_failed_indexes, MAX_FAILED_INDEXES, "");
    if completions.is_some_and(|completions| completions > MANY_COMPLETIONS) && per_index.is_some() {
        if max_failed_indexes.is_none() {
            let detail = format!("must be specified when completions is above {MANY_COMPLETIONS}");
            errors.required(&path.child("maxFailedIndexes"), detail);
        }
        let message_suffix =
            format!(" when completions are above {MANY_COMPLETIONS} and used with backoff limit per index");
        at_most(errors, "parallelism", parallelism, LARGE_JOB_LIMIT, &message_suffix);
        at_most(errors, "maxFailedIndexes", max_failed_indexes, LARGE_JOB_LIMIT, &message_suffix);
    }
}

/// Validates a required enum field. The message lists the allowed values separated by spaces, as Go prints a slice.
fn check_required_enum(errors: &mut Errors, path: &Path<'_>, value: &str, allowed: &[&str]) {
    if value.is_empty() {
        let quoted: Vec<String> = allowed.iter().map(|value| format!("\"{value}\"")).collect();
        errors.required(path, format!("valid values: [{}]", quoted.join(" ")));
    } else if !allowed.contains(&value) {
        errors.not_supported(path, value, allowed);
    }
}

fn check_failure_policy(spec: &Value, path: &Path<'_>, errors: &mut Errors) {
    let list = path.child("rules");
    let rules = spec.list_at(&["podFailurePolicy", "rules"]);
    let pod = &spec["template"]["spec"];
    let containers =
        ["containers", "initContainers"].into_iter().flat_map(|list| texts_of(pod.list_at(&[list]), "name"));
    let containers: HashSet<&str> = containers.collect();
    if rules.len() > MAX_FAILURE_RULES {
        errors.too_many(&list, rules.len(), MAX_FAILURE_RULES);
    }

    for (i, rule) in rules.iter().enumerate() {
        let path = list.index(i);
        let action = rule.text_at(&["action"]);
        if action == "FailIndex" {
            if spec.at(&["backoffLimitPerIndex"]).is_none() {
                errors.invalid(&path.child("action"), action, "requires the backoffLimitPerIndex to be set");
            }
        } else {
            check_required_enum(errors, &path.child("action"), action, &["Count", "FailIndex", "FailJob", "Ignore"]);
        }
        let codes = rule.at(&["onExitCodes"]);
        if let Some(codes) = codes {
            check_exit_codes(&containers, codes, &path.child("onExitCodes"), errors);
        }
        let patterns = rule.list_at(&["onPodConditions"]);
        let pod_conditions_path = path.child("onPodConditions");
        if patterns.len() > MAX_CONDITION_PATTERNS {
            errors.too_many(&pod_conditions_path, patterns.len(), MAX_CONDITION_PATTERNS);
        }
        for (j, pattern) in patterns.iter().enumerate() {
            let path = pod_conditions_path.index(j);
            let kind = pattern.text_at(&["type"]);
            names::invalid_each(errors, &path.child("type"), kind, names::qualified_name(kind));
            check_required_enum(errors, &path.child("status"), pattern.text_at(&["status"]), meta::CONDITION_STATUSES);
        }
        match (codes.is_some(), patterns.is_empty()) {
            (true, false) => {
                errors.invalid_unshown(&path, "specifying both OnExitCodes and OnPodConditions is not supported");
            }
            (false, true) => {
                errors.invalid_unshown(&path, "specifying one of OnExitCodes and OnPodConditions is required");
            }
            _ => {}
        }
    }
}

fn check_exit_codes(containers: &HashSet<&str>, codes: &Value, path: &Path<'_>, errors: &mut Errors) {
    let operator = codes.text_at(&["operator"]);
    check_required_enum(errors, &path.child("operator"), operator, &["In", "NotIn"]);
    let name = codes.at(&["containerName"]).and_then(Value::as_str);
    if let Some(name) = name.filter(|name| !containers.contains(name)) {
        let detail = "must be one of the container or initContainer names in the pod template";
        errors.invalid(&path.child("containerName"), name, detail);
    }

    let values_path = path.child("values");
    let values: Vec<i64> = codes.list_at(&["values"]).iter().filter_map(Value::as_i64).collect();
    let shown = || Raw(codes.at(&["values"]).map_or("null".to_owned(), Value::to_string));
    match values.len() {
        0 => errors.invalid(&values_path, shown(), "at least one value is required"),
        count if count > MAX_EXIT_CODES => errors.too_many(&values_path, count, MAX_EXIT_CODES),
        _ => {}
    }

    let mut seen = BTreeSet::new();
    for (i, value) in values.iter().enumerate() {
        if operator == "In" && *value == 0 {
            errors.invalid(&values_path.index(i), *value, "must not be 0 for the In operator");
        }
        if !seen.insert(*value) {
            errors.duplicate(&values_path.index(i), *value);
        }
    }
    if !values.is_sorted() {
        errors.invalid(&values_path, shown(), "must be ordered");
    }
}

fn check_success_policy(spec: &Value, policy: &Value, path: &Path<'_>, errors: &mut Errors) {
    let rules_path = path.child("rules");
    let rules = policy.list_at(&["rules"]);
    if rules.is_empty() {
        errors.required(&rules_path, "at least one rules must be specified when the successPolicy is specified");
    }
    if rules.len() > MAX_SUCCESS_RULES {
        errors.too_many(&rules_path, rules.len(), MAX_SUCCESS_RULES);
    }

    let completions = spec.int_at(&["completions"]).unwrap_or_default();
    for (i, rule) in rules.iter().enumerate() {
        let path = rules_path.index(i);
        let indexes = rule.at(&["succeededIndexes"]).and_then(Value::as_str);
        let count = rule.int_at(&["succeededCount"]);
        if indexes.is_none() && count.is_none() {
            errors.required(&path, "at least one of succeededCount or succeededIndexes must be specified");
        }
        let mut total = 0;
        if let Some(indexes) = indexes {
            let path = path.child("succeededIndexes");
            if indexes.len() > MAX_SUCCEEDED_INDEXES_BYTES {
                errors.too_long(&path, MAX_SUCCEEDED_INDEXES_BYTES);
            }
            match status::count_indexes(indexes, completions) {
                Ok(count) => total = count,
                Err(why) => errors.invalid(&path, indexes, format!("error parsing succeededIndexes: {why}")),
            }
        }
        if let Some(count) = count {
            let path = path.child("succeededCount");
            crate::apps::nonnegative(errors, &path, Some(count));
            if count > completions {
                let detail =
                    format!("must be less than or equal to {completions} (the number of specified completions)");
                errors.invalid(&path, count, detail);
            }
            if indexes.is_some() && count > total {
                let detail = format!(
                    "must be less than or equal to {total} (the number of indexes in the specified succeededIndexes \
                     field)"
                );
                errors.invalid(&path, count, detail);
            }
        }
    }
}

pub(super) fn spec_warnings(spec: &Value, path: &str) -> Vec<String> {
    let number = |field: &str| spec.int_at(&[field]).unwrap_or_default();
    let mut warnings = Vec::new();
    if is_indexed(spec) && number("completions") > MANY_COMPLETIONS && number("parallelism") > LARGE_JOB_LIMIT {
        warnings.push(format!(
            "{path}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
             Kubernetes might not be able to track completedIndexes when a big number of indexes fail"
        ));
    }
    warnings.extend(pods::warnings(&spec["template"], &format!("{path}.template")));
    warnings
}
