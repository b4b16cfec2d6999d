//! Conversion of HorizontalPodAutoscaler between v2 and v1.
//!
//! v1 has fields for CPU utilization only. All other metrics, conditions and the behavior are JSON in annotations.

use serde_json::{Value, json};

use crate::autoscaling::default_metrics;
use crate::{decode_annotated_list, decode_annotation, go_struct, quantity};
use kontiki_patch::conform::conform;
use kontiki_values::codec::escape_html;
use kontiki_values::field::Raw;
use kontiki_values::object::Fields;
use kontiki_values::release::Release;
use kontiki_values::schema;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
/// All annotations that carry v2 fields. The tolerance ones belong to versions that are no longer served, and are only
/// dropped.
const ANNOTATIONS: &[&str] = &[
    METRICS,
    BEHAVIOR,
    CURRENT_METRICS,
    CONDITIONS,
    "autoscaling.alpha.kubernetes.io/scale-down-tolerance",
    "autoscaling.alpha.kubernetes.io/scale-up-tolerance",
];

/// Maps a field in a v1 annotation to its path in v2.
struct FieldMapping {
    name: &'static str,
    v2_path: &'static [&'static str],
    /// Whether this is a quantity that v1 always encodes, as zero if v2 doesn't set it.
    required: bool,
}

const fn optional(name: &'static str, v2_path: &'static [&'static str]) -> FieldMapping {
    FieldMapping { name, v2_path, required: false }
}

const fn required(name: &'static str, v2_path: &'static [&'static str]) -> FieldMapping {
    FieldMapping { name, v2_path, required: true }
}

/// The name of a metric source, and its fields in the order of the annotation.
type Source = (&'static str, &'static [FieldMapping]);

/// The sources in `spec.metrics`.
const SOURCES: &[Source] = &[
    (
        "object",
        &[
            optional("target", &["describedObject"]),
            optional("metricName", &["metric", "name"]),
            required("targetValue", &["target", "value"]),
            optional("selector", &["metric", "selector"]),
            optional("averageValue", &["target", "averageValue"]),
        ],
    ),
    (
        "pods",
        &[
            optional("metricName", &["metric", "name"]),
            required("targetAverageValue", &["target", "averageValue"]),
            optional("selector", &["metric", "selector"]),
        ],
    ),
    (
        "resource",
        &[
            optional("name", &["name"]),
            optional("targetAverageUtilization", &["target", "averageUtilization"]),
            optional("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
    (
        "containerResource",
        &[
            optional("name", &["name"]),
            optional("targetAverageUtilization", &["target", "averageUtilization"]),
            optional("targetAverageValue", &["target", "averageValue"]),
            optional("container", &["container"]),
        ],
    ),
    (
        "external",
        &[
            optional("metricName", &["metric", "name"]),
            optional("metricSelector", &["metric", "selector"]),
            optional("targetValue", &["target", "value"]),
            optional("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
];

/// The sources in `status.currentMetrics`.
const STATUSES: &[Source] = &[
    (
        "object",
        &[
            optional("target", &["describedObject"]),
            optional("metricName", &["metric", "name"]),
            required("currentValue", &["current", "value"]),
            optional("selector", &["metric", "selector"]),
            optional("averageValue", &["current", "averageValue"]),
        ],
    ),
    (
        "pods",
        &[
            optional("metricName", &["metric", "name"]),
            required("currentAverageValue", &["current", "averageValue"]),
            optional("selector", &["metric", "selector"]),
        ],
    ),
    (
        "resource",
        &[
            optional("name", &["name"]),
            optional("currentAverageUtilization", &["current", "averageUtilization"]),
            required("currentAverageValue", &["current", "averageValue"]),
        ],
    ),
    (
        "containerResource",
        &[
            optional("name", &["name"]),
            optional("currentAverageUtilization", &["current", "averageUtilization"]),
            required("currentAverageValue", &["current", "averageValue"]),
            optional("container", &["container"]),
        ],
    ),
    (
        "external",
        &[
            optional("metricName", &["metric", "name"]),
            optional("metricSelector", &["metric", "selector"]),
            required("currentValue", &["current", "value"]),
            optional("currentAverageValue", &["current", "averageValue"]),
        ],
    ),
];

const CONDITION_FIELDS: &[&str] = &["type", "status", "lastTransitionTime", "reason", "message", "observedGeneration"];

const BEHAVIOR_FIELDS: &[&str] = &[
    "scaleUp",
    "scaleDown",
    "stabilizationWindowSeconds",
    "selectPolicy",
    "policies",
    "tolerance",
    "type",
    "value",
    "periodSeconds",
];

/// The fields of metrics that [`Source`] doesn't name.
const METRIC_FIELDS: &[&str] =
    &["type", "kind", "apiVersion", "matchLabels", "matchExpressions", "key", "operator", "values"];

/// The CPU utilization metric, for which v1 has a field.
pub fn cpu_metric(percent: i64) -> Value {
    json!({
        "type": "Resource",
        "resource": { "name": "cpu", "target": { "type": "Utilization", "averageUtilization": percent } },
    })
}

fn is_cpu(metric: &Value) -> bool {
    metric.text_at(&["type"]) == "Resource" && metric.text_at(&["resource", "name"]) == "cpu"
}

pub fn drop_annotations(object: &mut Value) {
    for name in ANNOTATIONS {
        object.take_at(&["metadata", "annotations", name]);
    }
}

/// Formats a JSON object with its fields in the given order.
fn ordered_json<'f>(fields: impl Iterator<Item = (&'f str, String)>) -> String {
    let parts: Vec<String> = fields.map(|(name, text)| format!("\"{name}\":{text}")).collect();
    format!("{{{}}}", parts.join(","))
}

/// Encodes v2 metrics as the value of a v1 annotation, with the fields in Go's order.
fn encode_metrics(metrics: &[&Value], sources: &[Source]) -> String {
    let text = |value: &Value| match value {
        Value::Object(map) if map.contains_key("matchLabels") || map.contains_key("matchExpressions") => {
            go_struct::pointer(Some(value), "meta/v1.LabelSelector").0
        }
        Value::Object(map) => {
            let order = ["kind", "name", "apiVersion"];
            ordered_json(order.iter().filter_map(|name| Some((*name, map.get(*name)?.to_string()))))
        }
        other => other.to_string(),
    };
    let convert = |metric: &&Value| {
        let kind = ("type", Value::from(metric.text_at(&["type"])).to_string());
        let present = sources.iter().filter_map(|(name, fields)| {
            let source = metric.at(&[name])?;
            let fields = fields.iter().filter_map(|field| match source.at(field.v2_path) {
                Some(value) => Some((field.name, text(value))),
                None => field.required.then(|| (field.name, "\"0\"".to_owned())),
            });
            Some((*name, ordered_json(fields)))
        });
        ordered_json(std::iter::once(kind).chain(present))
    };
    format!("[{}]", metrics.iter().map(convert).collect::<Vec<_>>().join(","))
}

/// Derives the type of a target, for which v1 has no field.
fn target_type(source: &str, target: &Value) -> &'static str {
    let has = |field: &str| target.at(&[field]).is_some();
    match source {
        "object" if !has("averageValue") => "Value",
        "external" if has("value") => "Value",
        "resource" | "containerResource" if has("averageUtilization") => "Utilization",
        _ => "AverageValue",
    }
}

/// Decodes the value of a v1 annotation into v2 metrics. Returns `None` if it is malformed.
fn decode_metrics(text: &str, sources: &[Source]) -> Option<Vec<Value>> {
    let names = sources.iter().flat_map(|(name, fields)| fields.iter().map(|field| field.name).chain([*name]));
    let v1_metrics = decode_annotated_list(text, &[METRIC_FIELDS, &names.collect::<Vec<_>>()].concat()).ok()?;
    if !v1_metrics.iter().all(|metric| metric.is_object() || metric.is_null()) {
        return None;
    }

    let convert = |metric: &Value| {
        let mut v2_metric = json!({ "type": metric["type"] });
        for (name, fields) in sources {
            let Some(source) = metric.at(&[name]) else { continue };
            source.as_object()?;
            let mut v2_source = json!({});
            for field in *fields {
                match source.at(&[field.name]) {
                    Some(value) => v2_source.set(field.v2_path, value.clone()),
                    None if field.required => v2_source.set(field.v2_path, "0"),
                    None => {}
                }
            }
            // v1 requires the total, which is zero if there is only an average.
            let is_zero = |value: &Value| quantity::compare(value, &Value::from("0")).is_eq();
            if *name == "object"
                && v2_source.at(&["target", "averageValue"]).is_some()
                && v2_source.at(&["target", "value"]).is_some_and(is_zero)
            {
                v2_source.take_at(&["target", "value"]);
            }
            if fields.iter().any(|field| field.v2_path[0] == "target") {
                let kind = target_type(name, &v2_source["target"]);
                v2_source.set(&["target", "type"], kind);
            }
            v2_metric.set(&[name], v2_source);
        }
        Some(v2_metric)
    };
    v1_metrics.iter().map(convert).collect()
}

fn encode_conditions(conditions: &[Value]) -> String {
    let convert = |condition: &Value| {
        let present = |name: &&'static str| Some((*name, condition.at(&[name])?.to_string()));
        // Go encodes a missing time as null.
        let null = |name: &&'static str| (*name == "lastTransitionTime").then(|| (*name, "null".to_owned()));
        ordered_json(CONDITION_FIELDS.iter().filter_map(|name| present(name).or_else(|| null(name))))
    };
    format!("[{}]", conditions.iter().map(convert).collect::<Vec<_>>().join(","))
}

/// Converts v2 to v1.
pub fn to_v1(object: &mut Value) {
    drop_annotations(object);
    let metrics: Vec<Value> = object.list_at(&["spec", "metrics"]).to_vec();
    let utilization = ["resource", "target", "averageUtilization"];
    let annotated_metrics: Vec<&Value> =
        metrics.iter().filter(|metric| !(is_cpu(metric) && metric.at(&utilization).is_some())).collect();
    let current: Vec<Value> = object.list_at(&["status", "currentMetrics"]).to_vec();
    let mut annotations: Vec<(&str, String)> = Vec::new();
    if !annotated_metrics.is_empty() {
        annotations.push((METRICS, encode_metrics(&annotated_metrics, SOURCES)));
    }
    if !current.is_empty() {
        annotations.push((CURRENT_METRICS, encode_metrics(&current.iter().collect::<Vec<_>>(), STATUSES)));
    }
    if let conditions @ [_, ..] = object.list_at(&["status", "conditions"]) {
        annotations.push((CONDITIONS, encode_conditions(conditions)));
    }
    if let Some(behavior) = object.at(&["spec", "behavior"]) {
        let Raw(text) = go_struct::pointer(Some(behavior), "autoscaling/v2.HorizontalPodAutoscalerBehavior");
        annotations.push((BEHAVIOR, text));
    }

    for (name, text) in annotations {
        object.set(&["metadata", "annotations", name], escape_html(text));
    }
    if let Some(percent) = metrics.iter().find(|metric| is_cpu(metric)).and_then(|metric| metric.int_at(&utilization)) {
        object.set(&["spec", "targetCPUUtilizationPercentage"], percent);
    }

    let percents = current.iter().filter(|metric| is_cpu(metric));
    let mut percents = percents.filter_map(|metric| metric.int_at(&["resource", "current", "averageUtilization"]));
    if let Some(percent) = percents.next_back() {
        object.set(&["status", "currentCPUUtilizationPercentage"], percent);
    }

    for (part, fields) in [("spec", &["metrics", "behavior"]), ("status", &["currentMetrics", "conditions"])] {
        for field in fields {
            object.take_at(&[part, field]);
        }
    }

    // v1 encodes both counts even if they are zero.
    object.make_map(&["status"]);
    if let Some(status) = object.at_mut(&["status"]) {
        status.set_default("currentReplicas", 0);
        status.set_default("desiredReplicas", 0);
    }
    object.set(&["apiVersion"], "autoscaling/v1");
}

/// Decodes the value of an annotation as a field of v2. An annotation with values of the wrong types is ignored.
///
/// Uses the newest schema. Fields that the served Kubernetes version lacks are dropped when the object is canonicalized.
fn conform_to_v2([part, field]: [&str; 2], mut value: Value) -> Option<Value> {
    let node =
        schema::of(Release::NEWEST).kind("autoscaling", "v2", "HorizontalPodAutoscaler")?.field(part)?.field(field)?;
    conform(node, &mut value).ok().map(|_| value)
}

/// Converts v1 to v2.
pub fn to_v2(object: &mut Value) {
    let text = |name: &str| {
        let text = object.at(&["metadata", "annotations", name]).and_then(Value::as_str);
        text.map(str::to_owned)
    };
    let metrics =
        text(METRICS).and_then(|text| conform_to_v2(["spec", "metrics"], decode_metrics(&text, SOURCES)?.into()));
    let mut metrics = metrics.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
    metrics.extend(object.int_at(&["spec", "targetCPUUtilizationPercentage"]).map(cpu_metric));
    let percent = object.int_at(&["status", "currentCPUUtilizationPercentage"]);
    let current = text(CURRENT_METRICS).and_then(|text| decode_metrics(&text, STATUSES));
    let current =
        current.and_then(|current| conform_to_v2(["status", "currentMetrics"], current.into())).or_else(|| {
            let current = json!({ "averageUtilization": percent? });
            Some(json!([{ "type": "Resource", "resource": { "name": "cpu", "current": current } }]))
        });
    let conditions = text(CONDITIONS)
        .and_then(|text| conform_to_v2(["status", "conditions"], decode_annotation(&text, CONDITION_FIELDS).ok()?));
    let behavior = text(BEHAVIOR)
        .and_then(|text| conform_to_v2(["spec", "behavior"], decode_annotation(&text, BEHAVIOR_FIELDS).ok()?));
    object.take_at(&["spec", "targetCPUUtilizationPercentage"]);
    object.take_at(&["status", "currentCPUUtilizationPercentage"]);
    drop_annotations(object);
    object.set(&["spec", "metrics"], if metrics.is_empty() { default_metrics() } else { metrics.into() });
    if let Some(behavior) = behavior.filter(|behavior| behavior.as_object().is_some_and(|rules| !rules.is_empty())) {
        object.set(&["spec", "behavior"], behavior);
    }
    if let Some(current) = current {
        object.set(&["status", "currentMetrics"], current);
    }
    if let Some(conditions) = conditions {
        object.set(&["status", "conditions"], conditions);
    }
    object.set(&["apiVersion"], "autoscaling/v2");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newer() -> Value {
        json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a", "annotations": {"k": "v"}},
            "spec": {
                "minReplicas": 2, "maxReplicas": 10,
                "metrics": [
                    {"type": "Pods", "pods": {"metric": {"name": "pps", "selector": {"matchLabels": {"a": "b"}}}, "target": {"type": "AverageValue", "averageValue": "1k"}}},
                    {"type": "Object", "object": {"describedObject": {"kind": "Ingress", "name": "i", "apiVersion": "n/v1"}, "metric": {"name": "rps"}, "target": {"type": "Value", "value": "2k"}}},
                    cpu_metric(60),
                ],
                "behavior": {"scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [{"type": "Pods", "value": 4, "periodSeconds": 15}]}},
            },
            "status": {
                "desiredReplicas": 1,
                "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 40, "averageValue": "5m"}}}],
                "conditions": [{"type": "AbleToScale", "status": "True", "lastTransitionTime": null}],
            },
        })
    }

    #[test]
    fn v1_keeps_v2_fields_in_annotations() {
        let mut scaler = newer();
        to_v1(&mut scaler);
        assert_eq!(scaler["spec"], json!({"minReplicas": 2, "maxReplicas": 10, "targetCPUUtilizationPercentage": 60}));
        let status = json!({"currentReplicas": 0, "desiredReplicas": 1, "currentCPUUtilizationPercentage": 40});
        assert_eq!(scaler["status"], status);
        let annotation = |name: &str| scaler["metadata"]["annotations"][name].as_str().unwrap_or_default().to_owned();
        assert_eq!(
            annotation(METRICS),
            r#"[{"type":"Pods","pods":{"metricName":"pps","targetAverageValue":"1k","selector":{"matchLabels":{"a":"b"}}}},{"type":"Object","object":{"target":{"kind":"Ingress","name":"i","apiVersion":"n/v1"},"metricName":"rps","targetValue":"2k"}}]"#
        );
        assert_eq!(
            annotation(BEHAVIOR),
            r#"{"ScaleUp":{"StabilizationWindowSeconds":0,"SelectPolicy":"Max","Policies":[{"Type":"Pods","Value":4,"PeriodSeconds":15}],"Tolerance":null},"ScaleDown":null}"#
        );
        assert_eq!(annotation(CONDITIONS), r#"[{"type":"AbleToScale","status":"True","lastTransitionTime":null}]"#);
        to_v2(&mut scaler);
        scaler.take_at(&["status", "currentReplicas"]);
        assert_eq!(scaler, newer());
    }

    #[test]
    fn average_of_an_object_metric_survives_v1() {
        let target = json!({"type": "AverageValue", "averageValue": "5"});
        let source =
            json!({"describedObject": {"kind": "Ingress", "name": "i"}, "metric": {"name": "rps"}, "target": target});
        let metrics = json!([{"type": "Object", "object": source}]);
        let mut scaler = json!({"apiVersion": "autoscaling/v2", "spec": {"maxReplicas": 3, "metrics": metrics}});
        to_v1(&mut scaler);
        to_v2(&mut scaler);
        assert_eq!(scaler["spec"]["metrics"], metrics);
    }

    #[test]
    fn observed_generation_of_a_condition_survives_v1_since_1_37() {
        let conditions = json!([{"type": "AbleToScale", "status": "True", "observedGeneration": 3}]);
        let mut scaler =
            json!({"apiVersion": "autoscaling/v2", "spec": {"maxReplicas": 3}, "status": {"conditions": conditions}});
        to_v1(&mut scaler);
        to_v2(&mut scaler);

        for (release, expected) in [(Release::V1_36, None), (Release::V1_37, Some(3))] {
            let node = schema::of(release).kind("autoscaling", "v2", "HorizontalPodAutoscaler").unwrap();
            let mut stored = scaler.clone();
            kontiki_values::codec::canonical::canonicalize(node, &mut stored);
            assert_eq!(stored["status"]["conditions"][0].int_at(&["observedGeneration"]), expected);
        }
    }

    /// Creates an autoscaler in v1, and returns its spec and its errors.
    fn created(name: &str, text: &str) -> (Value, Vec<String>) {
        let rules = crate::find("autoscaling", "HorizontalPodAutoscaler").unwrap();
        let spec =
            json!({"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}});
        let mut scaler =
            json!({"apiVersion": "autoscaling/v1", "metadata": {"annotations": {name: text}}, "spec": spec});
        rules.to_storage(&mut scaler);
        rules.prepare_create_with(&mut scaler, Default::default());
        assert_eq!(scaler["metadata"]["annotations"], json!({}));
        (scaler["spec"].clone(), crate::fixtures::validated(rules, &scaler))
    }

    #[test]
    fn behavior_in_v1_is_validated_and_then_completed() {
        let (spec, errors) =
            created(BEHAVIOR, r#"{"SCALEUP": {"Policies": [{"type": "Pods", "value": 1, "periodseconds": 5}]}}"#);
        assert_eq!(errors, [""; 0]);
        assert_eq!(spec["behavior"]["scaleUp"]["selectPolicy"], "Max");
        assert_eq!(spec["behavior"]["scaleDown"]["policies"][0]["value"], 100);
        assert!(created(BEHAVIOR, r#"{"ScaleUp": {}}"#).1[0].starts_with("spec.behavior.scaleUp.policies: Required"));
        for (name, text) in [(BEHAVIOR, ""), (BEHAVIOR, r#"{"ScaleUp": null}"#), (ANNOTATIONS[4], "1")] {
            assert_eq!(created(name, text).0.get("behavior"), None);
        }
    }

    #[test]
    fn metrics_in_v1_are_decoded_as_in_go() {
        let text = r#"[{"Type": "Pods", "PODS": {"metricname": "m", "Selector": {"matchLabels": {"Type": "a"}}}}]"#;
        let metric = json!({"name": "m", "selector": {"matchLabels": {"Type": "a"}}});
        assert_eq!(created(METRICS, text).0["metrics"][0]["pods"]["metric"], metric);
        for text in [r#"[{"type": 1}]"#, r#"[{"type": "Pods", "pods": 3}]"#] {
            assert_eq!(created(METRICS, text).0["metrics"], default_metrics());
        }
        assert_eq!(created(METRICS, r#"[{"type": "Resource", "resource": {"name": "memory"}}]"#).1.len(), 1);
        assert!(created(METRICS, "[null]").1[0].starts_with("spec.metrics[0].type: Required"));
    }

    #[test]
    fn v1_without_target_gets_default_metric() {
        let mut scaler = json!({"apiVersion": "autoscaling/v1", "spec": {"maxReplicas": 3}});
        to_v2(&mut scaler);
        assert_eq!(scaler["spec"]["metrics"], json!([cpu_metric(80)]));
        to_v1(&mut scaler);
        assert_eq!(scaler["spec"], json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 80}));
    }
}
