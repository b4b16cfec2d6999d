//! Validation of affinity and topology spread constraints.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use super::{ValidationOptions, fails};
use crate::core::pod_parts::{self, about_a_value, leniently};
use crate::{meta, names, texts_of};
use kontiki_values::features::{Gate, Gates};
use kontiki_values::field::{Errors, Path, abridged};
use kontiki_values::object::Fields;

pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Returns true if a check reports an invalid value in `matchExpressions`.
fn reports_invalid_value(check: impl FnOnce(&mut Errors)) -> bool {
    let mut found = Errors::default();
    check(&mut found);
    found.kept().iter().any(about_a_value)
}

const ROOT: Path<'static> = Path::new("");

/// Returns true if the required node affinity has values that are not valid label values.
pub fn has_invalid_node_values(spec: &Value) -> bool {
    let selector = spec.at(&["affinity", "nodeAffinity", REQUIRED]);
    selector.is_some_and(|selector| reports_invalid_value(|errors| pod_parts::node_selector(errors, &ROOT, selector)))
}

/// Iterates over the terms of `podAffinity` or `podAntiAffinity`, each with its list name and index. A preferred term is
/// a wrapper with a weight: see [`term_of`].
fn pod_terms<'s>(spec: &'s Value, kind: &str) -> impl Iterator<Item = (&'static str, usize, &'s Value)> + use<'s> {
    let list = |list: &'static str| spec.list_at(&["affinity", kind, list]).iter().enumerate();
    let required = list(REQUIRED).map(|(i, term)| (REQUIRED, i, term));
    required.chain(list(PREFERRED).map(|(i, term)| (PREFERRED, i, term)))
}

/// Returns the affinity term inside a weighted term.
fn term_of(term: &Value) -> Option<&Value> {
    term.at(&["podAffinityTerm"])
}

/// Returns true if a pod affinity term has values that are not valid label values.
pub fn has_invalid_pod_values(spec: &Value) -> bool {
    let is_invalid = |term: &Value| {
        ["labelSelector", "namespaceSelector"].into_iter().filter_map(|field| term.at(&[field])).any(has_invalid_values)
    };
    ["podAffinity", "podAntiAffinity"]
        .iter()
        .flat_map(|kind| pod_terms(spec, kind))
        .any(|(list, _, term)| if list == PREFERRED { term_of(term).is_some_and(is_invalid) } else { is_invalid(term) })
}

fn has_invalid_values(selector: &Value) -> bool {
    reports_invalid_value(|errors| meta::label_selector(errors, &ROOT, selector))
}

/// Returns true if a topology spread constraint has an invalid label selector.
pub fn has_invalid_spread(spec: &Value) -> bool {
    let selectors =
        spec.list_at(&["topologySpreadConstraints"]).iter().filter_map(|constraint| constraint.at(&["labelSelector"]));
    fails(|errors| selectors.for_each(|selector| meta::label_selector(errors, &ROOT, selector)))
}

pub fn check_affinity(spec: &Value, path: &Path<'_>, options: &ValidationOptions, errors: &mut Errors) {
    let node = path.child("nodeAffinity");
    if let Some(selector) = spec.at(&["affinity", "nodeAffinity", REQUIRED]) {
        let field_path = node.child(REQUIRED);
        leniently(options.allow_invalid_node_affinity_values, errors, |errors| {
            pod_parts::node_selector(errors, &field_path, selector)
        });
    }

    let list = node.child(PREFERRED);
    for (i, term) in spec.list_at(&["affinity", "nodeAffinity", PREFERRED]).iter().enumerate() {
        let term_path = list.index(i);
        check_weight(term, &term_path, errors);
        let empty = Value::Null;
        let preference = term.at(&["preference"]).unwrap_or(&empty);
        leniently(true, errors, |errors| pod_parts::node_term(errors, &term_path.child("preference"), preference));
    }

    for kind in ["podAffinity", "podAntiAffinity"] {
        let path = path.child(kind);
        for (list, i, term) in pod_terms(spec, kind) {
            let list_path = path.child(list);
            let term_path = list_path.index(i);
            if list == REQUIRED {
                check_pod_term(term, &term_path, options, errors);
            } else {
                check_weight(term, &term_path, errors);
                let empty = Value::Null;
                let inner = term_of(term).unwrap_or(&empty);
                check_pod_term(inner, &term_path.child("podAffinityTerm"), options, errors);
            }
        }
    }
}

fn check_weight(term: &Value, path: &Path<'_>, errors: &mut Errors) {
    let weight = term.int_at(&["weight"]).unwrap_or_default();
    if !(1..=100).contains(&weight) {
        errors.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

fn check_pod_term(term: &Value, path: &Path<'_>, options: &ValidationOptions, errors: &mut Errors) {
    for field in ["labelSelector", "namespaceSelector"] {
        if let Some(selector) = term.at(&[field]) {
            let field_path = path.child(field);
            leniently(options.allow_invalid_pod_affinity_values, errors, |errors| {
                meta::label_selector(errors, &field_path, selector)
            });
        }
    }

    for namespace in term.list_at(&["namespaces"]).iter().filter_map(Value::as_str) {
        names::invalid_each(errors, &path.child("namespace"), namespace, names::dns_label(namespace));
    }
    check_label_keys(term, path, errors);
    let key = term.text_at(&["topologyKey"]);
    let topology_key_path = path.child("topologyKey");
    if key.is_empty() {
        errors.required(&topology_key_path, "can not be empty");
    }
    names::invalid_each(errors, &topology_key_path, key, names::qualified_name(key));
}

fn texts<'v>(value: &'v Value, field: &str) -> Vec<&'v str> {
    value.list_at(&[field]).iter().filter_map(Value::as_str).collect()
}

/// Validates the label keys of a pod affinity term or topology spread constraint.
fn check_label_keys(term: &Value, path: &Path<'_>, errors: &mut Errors) {
    let selector = term.at(&["labelSelector"]);
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        let keys = texts(term, field);
        let field_path = path.child(field);
        if !keys.is_empty() && selector.is_none() {
            errors.forbidden(&field_path, "must not be specified when labelSelector is not set");
            continue;
        }
        for (i, key) in keys.into_iter().enumerate() {
            names::invalid_each(errors, &field_path.index(i), key, names::qualified_name(key));
        }
    }

    let matching = texts(term, "matchLabelKeys");
    let mismatching: HashSet<&str> = texts(term, "mismatchLabelKeys").into_iter().collect();
    for (i, key) in selected_twice(selector, &matching) {
        errors.invalid(&path.index(i), key, "exists in both matchLabelKeys and labelSelector");
    }

    let label_keys_path = path.child("matchLabelKeys");
    for (i, key) in matching.iter().enumerate().filter(|(_, key)| mismatching.contains(**key)) {
        errors.invalid(&label_keys_path.index(i), *key, "exists in both matchLabelKeys and mismatchLabelKeys");
    }
}

/// Returns the keys that a selector uses in addition to the expressions that [`merge_label_keys`] adds on creation.
fn selected_twice<'k>(selector: Option<&Value>, keys: &[&'k str]) -> Vec<(usize, &'k str)> {
    let Some(selector) = selector else { return Vec::new() };
    let labels = selector.map_at(&["matchLabels"]).into_iter().flatten();
    let mut seen: HashSet<&str> = labels.map(|(key, _)| &**key).collect();
    let last_index: HashMap<&str, usize> = keys.iter().enumerate().map(|(i, key)| (*key, i)).collect();
    let mut twice = Vec::new();
    for expression in selector.list_at(&["matchExpressions"]) {
        let key = expression.text_at(&["key"]);
        let is_repeated = !seen.insert(key);
        if let Some(i) = last_index.get(key).filter(|_| is_repeated) {
            twice.push((*i, keys[*i]));
        }
    }
    twice
}

/// Validates the label keys of a topology spread constraint that the scheduler merges into its selector.
fn check_unmerged_keys(constraint: &Value, path: &Path<'_>, errors: &mut Errors) {
    let keys = texts(constraint, "matchLabelKeys");
    if keys.is_empty() {
        return;
    }
    let label_keys_path = path.child("matchLabelKeys");
    if constraint.at(&["labelSelector"]).is_none() {
        errors.forbidden(&label_keys_path, "must not be specified when labelSelector is not set");
    }
    let selected = texts_of(constraint.list_at(&["labelSelector", "matchExpressions"]), "key");
    for (i, key) in keys.into_iter().enumerate() {
        names::invalid_each(errors, &label_keys_path.index(i), key, names::qualified_name(key));
        if selected.contains(key) || constraint.at(&["labelSelector", "matchLabels", key]).is_some() {
            errors.invalid(&label_keys_path.index(i), key, "exists in both matchLabelKeys and labelSelector");
        }
    }
}

/// Whether the label keys of the topology spread constraints of new pods are merged into their selectors.
pub fn merges_spread_keys(gates: Gates) -> bool {
    gates.is_on(Gate::MatchLabelKeysInPodTopologySpreadSelectorMerge)
}

/// Whether to validate an existing spec as having merged keys. Follows the gate, unless the spec is invalid that way.
pub fn has_merged_spread_keys(spec: &Value, gates: Gates) -> bool {
    let merges = merges_spread_keys(gates);
    let check = if merges { check_label_keys } else { check_unmerged_keys };
    let constraints = spec.list_at(&["topologySpreadConstraints"]).iter();
    let is_invalid = fails(|errors| constraints.for_each(|constraint| check(constraint, &ROOT, errors)));
    if is_invalid { !merges } else { merges }
}

const ACTIONS: &[&str] = &["DoNotSchedule", "ScheduleAnyway"];
const POSITIVE: &str = "must be greater than zero";

pub fn check_spread_constraints(spec: &Value, path: &Path<'_>, options: &ValidationOptions, errors: &mut Errors) {
    let constraints = spec.list_at(&["topologySpreadConstraints"]);
    let pair = |constraint: &'_ Value| {
        ["topologyKey", "whenUnsatisfiable"].map(|field| constraint.text_at(&[field]).to_owned())
    };
    let last_index: HashMap<[String; 2], usize> =
        constraints.iter().enumerate().map(|(i, constraint)| (pair(constraint), i)).collect();
    for (i, constraint) in constraints.iter().enumerate() {
        let constraint_path = path.index(i);
        let skew = constraint.int_at(&["maxSkew"]).unwrap_or_default();
        if skew <= 0 {
            errors.invalid(&constraint_path.child("maxSkew"), skew, POSITIVE);
        }
        let key = constraint.text_at(&["topologyKey"]);
        if key.is_empty() {
            errors.required(&constraint_path.child("topologyKey"), "can not be empty");
        }
        let action = constraint.text_at(&["whenUnsatisfiable"]);
        if !ACTIONS.contains(&action) {
            errors.not_supported(&constraint_path.child("whenUnsatisfiable"), action, ACTIONS);
        }
        if last_index.get(&pair(constraint)).is_some_and(|last_index| *last_index > i) {
            errors
                .duplicate(&constraint_path.child("{topologyKey, whenUnsatisfiable}"), format!("{{{key}, {action}}}"));
        }
        if let Some(domains) = constraint.int_at(&["minDomains"]) {
            let min_domains_path = constraint_path.child("minDomains");
            if domains <= 0 {
                errors.invalid(&min_domains_path, domains, POSITIVE);
            }
            if action != "DoNotSchedule" {
                let detail = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
                errors.invalid(&min_domains_path, domains, detail);
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            let policy = constraint.at(&[field]).and_then(Value::as_str);
            if let Some(policy) = policy.filter(|policy| !matches!(*policy, "Honor" | "Ignore")) {
                errors.not_supported(&constraint_path.child(field), policy, &["Honor", "Ignore"]);
            }
        }
        if options.merged_spread_keys {
            check_label_keys(constraint, &constraint_path, errors);
        } else {
            check_unmerged_keys(constraint, &constraint_path, errors);
        }
        if let Some(selector) = constraint.at(&["labelSelector"]).filter(|_| !options.allow_invalid_spread_selector) {
            meta::label_selector(errors, &constraint_path.child("labelSelector"), selector);
        }
    }
}

/// The maximum number of label keys in a new pod. A key of four bytes becomes a requirement that takes a kilobyte of
/// memory. kube-apiserver has no limit.
const MAX_LABEL_KEYS: usize = 10_000;

fn has_too_many_label_keys(spec: &Value) -> bool {
    let terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| pod_terms(spec, kind));
    let terms = terms.filter_map(|(list, _, term)| if list == PREFERRED { term_of(term) } else { Some(term) });
    let keys = |term: &Value| term.list_at(&["matchLabelKeys"]).len() + term.list_at(&["mismatchLabelKeys"]).len();
    terms.chain(spec.list_at(&["topologySpreadConstraints"])).map(keys).sum::<usize>() > MAX_LABEL_KEYS
}

/// Rejects a new pod with more than [`MAX_LABEL_KEYS`] label keys, which [`merge_label_keys`] leaves unmerged.
pub fn check_label_key_count(spec: &Value, path: &Path<'_>, errors: &mut Errors) {
    if has_too_many_label_keys(spec) {
        let detail = format!("may not have more than {MAX_LABEL_KEYS} matchLabelKeys and mismatchLabelKeys in total");
        errors.forbidden(path, detail);
    }
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into the label selectors on creation, with the values of the pod's
/// labels.
pub fn merge_label_keys(pod: &mut Value, gates: Gates) {
    if pod.at(&["spec", "affinity"]).is_none() && pod.at(&["spec", "topologySpreadConstraints"]).is_none() {
        return;
    }

    let labels = pod.at(&["metadata", "labels"]).cloned().unwrap_or_default();
    let Some(spec) = pod.at_mut(&["spec"]).filter(|spec| !has_too_many_label_keys(spec)) else { return };
    for kind in ["podAffinity", "podAntiAffinity"] {
        spec.items_mut(&["affinity", kind, REQUIRED]).for_each(|term| merge_keys(term, &labels));
        for term in spec.items_mut(&["affinity", kind, PREFERRED]) {
            if let Some(term) = term.at_mut(&["podAffinityTerm"]) {
                merge_keys(term, &labels);
            }
        }
    }
    if merges_spread_keys(gates) {
        spec.items_mut(&["topologySpreadConstraints"]).for_each(|constraint| merge_keys(constraint, &labels));
    }
}

fn merge_keys(term: &mut Value, labels: &Value) {
    if term.at(&["labelSelector"]).is_none() {
        return;
    }
    let mut added = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        // Validation rejects repeated keys and long values, but runs later. To bound memory, copy only what it needs to
        // see: two uses of a key, and an abridged value.
        let mut uses: HashMap<&str, usize> = HashMap::new();
        for key in texts(term, field) {
            let uses = *uses.entry(key).and_modify(|uses| *uses += 1).or_insert(1);
            if let Some(value) = labels.get(key).and_then(Value::as_str).map(abridged).filter(|_| uses <= 2) {
                added.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if !added.is_empty() {
        let selector = term.make_map(&["labelSelector"]);
        if let Value::Array(list) = selector.entry("matchExpressions").or_insert_with(|| Value::Array(Vec::new())) {
            list.extend(added);
        }
    }
}
