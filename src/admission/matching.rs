//! Selects the writes that a webhook or admission policy applies to, by rules for operations and resources, and by
//! label selectors.
//!
//! The result of a match is a [`Form`]: the resource version and kind in which the webhook or policy sees the object.

use std::sync::Arc;

use kontiki_api::discovery::{GroupVersionKind, Resource};
use kontiki_api::error::Result;
use kontiki_api::kinds::autoscaling::scale;
use kontiki_api::object::Fields;
use kontiki_api::selector::LabelSelector;
use serde_json::Value;

use super::Operation;
use super::subject::Subject;

const ANY: &str = "*";

/// The rules and selectors of a webhook (`rules`), or of `matchConstraints` and `matchResources` (`resourceRules`).
#[derive(Debug)]
pub struct Criteria {
    /// `matchPolicy: Equivalent`: rules also match if they name another version or group of the same objects.
    equivalent: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
    /// `None` matches all requests.
    rules: Option<Vec<Rule>>,
    /// `excludeResourceRules`, which take precedence over `rules`.
    excluded: Vec<Rule>,
}

/// One rule. `*` in a list of operations, groups, versions or resources matches everything.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resource and subresource. The subresource is empty for the resource itself.
    resources: Vec<(String, String)>,
    scope: Scope,
    /// Empty matches all names.
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Any,
    Namespaced,
    Cluster,
}

/// The resource that a matching rule names, and the kind of its objects. With `matchPolicy: Equivalent`, its version or
/// group can differ from the request's.
#[derive(Debug, Clone)]
pub struct Form {
    pub resource: Arc<Resource>,
    /// For requests on a subresource, the kind of the subresource, such as `Scale` or `Eviction`.
    pub kind: GroupVersionKind,
}

impl Form {
    pub fn of(resource: &Arc<Resource>, subresource: &str) -> Form {
        let kind = resource.subresource(subresource).map_or_else(|| resource.gvk(), |sub| sub.kind.clone());
        Form { resource: resource.clone(), kind }
    }

    /// Whether both the kind and the resource are equal. Comparing kinds isn't enough, because all versions of a resource
    /// share the kind `Scale`.
    pub fn is_same_as(&self, other: &Form) -> bool {
        self.kind == other.kind && self.resource == other.resource
    }
}

impl Criteria {
    /// The criteria of a webhook. Without rules, it is never called.
    pub fn of_webhook(hook: &Value) -> Criteria {
        Criteria { rules: Some(rules(hook, "rules")), ..Criteria::of_policy(hook) }
    }

    /// The criteria in `matchConstraints` or `matchResources`. Without rules, only the selectors are checked.
    pub fn of_policy(matched: &Value) -> Criteria {
        let resource_rules = rules(matched, "resourceRules");
        Criteria {
            equivalent: matched.text_at(&["matchPolicy"]) != "Exact",
            namespaces: LabelSelector::of_object(matched.at(&["namespaceSelector"])),
            objects: LabelSelector::of_object(matched.at(&["objectSelector"])),
            rules: (!resource_rules.is_empty()).then_some(resource_rules),
            excluded: rules(matched, "excludeResourceRules"),
        }
    }

    /// Returns the version and kind in which the webhook or policy expects the object, or `None` if the write doesn't
    /// match. `object` is `None` for deletions.
    ///
    /// # Errors
    /// The namespace selector can't be evaluated, because the request's namespace doesn't exist.
    pub fn matches(&self, subject: &Subject<'_>, object: Option<&Value>) -> Result<Option<Form>> {
        // The rules are checked first, because this is cheap and excludes most requests. It also hides selector errors
        // if the rules don't match.
        let Some(form) = self.form(subject) else { return Ok(None) };

        // A Scale doesn't inherit the labels of its workload.
        let is_scale = &*subject.form().kind.kind == "Scale";
        let label_source = |object| if is_scale && !scale::is_scale(object) { &Value::Null } else { object };
        if !self.selects(subject.operation, [object, subject.old].map(|object| object.map(label_source))) {
            return Ok(None);
        }

        let is_namespace = &*subject.request.resource.table == "namespaces";
        let is_outside_namespaces = subject.namespace().is_empty() && !is_namespace;
        if self.namespaces.is_empty() || is_outside_namespaces {
            return Ok(Some(form));
        }
        // If the object is a namespace, its new labels are used.
        let selected = match object {
            Some(namespace) if is_namespace && subject.request.info.subresource.is_empty() => {
                has_labels(&self.namespaces, namespace)
            }
            _ => has_labels(&self.namespaces, subject.namespace_object()?),
        };
        Ok(selected.then_some(form))
    }

    /// Whether one of the objects has the selected labels. Connection options can't have labels, so no selector matches
    /// them, not even one for missing labels.
    fn selects(&self, operation: Operation, objects: [Option<&Value>; 2]) -> bool {
        let mut objects = objects.into_iter().flatten();
        self.objects.is_empty()
            || operation != Operation::Connect && objects.any(|object| has_labels(&self.objects, object))
    }

    /// Like [`Criteria::matches`], but checks only the rules and ignores the label selectors.
    pub(super) fn form(&self, subject: &Subject<'_>) -> Option<Form> {
        if self.matching(&self.excluded, subject).is_some() {
            return None;
        }
        match &self.rules {
            None => Some(subject.form().clone()),
            Some(rules) => self.matching(rules, subject),
        }
    }

    /// Returns the form that one of `rules` names: the requested form if possible, otherwise an equivalent one.
    fn matching(&self, rules: &[Rule], subject: &Subject<'_>) -> Option<Form> {
        let input = RuleInput {
            operation: subject.operation,
            subresource: &subject.request.info.subresource,
            name: subject.name(),
        };
        let matches = |rule: &Rule, resource: &Resource| rule.matches(input, resource);
        let requested = subject.form();
        if rules.iter().any(|rule| matches(rule, &requested.resource)) {
            return Some(requested.clone());
        }
        if !self.equivalent || rules.is_empty() {
            return None;
        }
        let others = subject.equivalents();
        rules.iter().find_map(|rule| others.iter().find(|form| matches(rule, &form.resource))).cloned()
    }
}

fn has_labels(selector: &LabelSelector, object: &Value) -> bool {
    let labels = object.at(&["metadata", "labels"]);
    selector.matches(|key| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str))
}

fn string_list(value: &Value, field: &str) -> Vec<String> {
    value.list_at(&[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Parses the list of rules in `field`.
fn rules(matched: &Value, field: &str) -> Vec<Rule> {
    let rule = |rule: &Value| Rule {
        operations: string_list(rule, "operations"),
        groups: string_list(rule, "apiGroups"),
        versions: string_list(rule, "apiVersions"),
        resources: string_list(rule, "resources")
            .iter()
            .map(|name| name.split_once('/').unwrap_or((name, "")))
            .map(|(resource, subresource)| (resource.to_owned(), subresource.to_owned()))
            .collect(),
        scope: match rule.text_at(&["scope"]) {
            "Namespaced" => Scope::Namespaced,
            "Cluster" => Scope::Cluster,
            _ => Scope::Any,
        },
        names: string_list(rule, "resourceNames"),
    };
    matched.list_at(&[field]).iter().map(rule).collect()
}

/// The name of an operation in rules and reviews.
pub fn operation_name(operation: Operation) -> &'static str {
    match operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

/// The attributes that rules match besides the resource.
#[derive(Clone, Copy)]
struct RuleInput<'a> {
    operation: Operation,
    subresource: &'a str,
    name: &'a str,
}

impl Rule {
    fn matches(&self, input: RuleInput<'_>, resource: &Resource) -> bool {
        let any_matches = |list: &[String], wanted: &str| list.iter().any(|item| item == ANY || item == wanted);
        let is_match = |pattern: &str, name: &str| pattern == ANY || pattern == name;
        any_matches(&self.operations, operation_name(input.operation))
            && any_matches(&self.groups, &resource.group)
            && any_matches(&self.versions, &resource.version)
            && self.resources.iter().any(|(plural, subresource)| {
                is_match(plural, &resource.plural) && is_match(subresource, input.subresource)
            })
            && match self.scope {
                Scope::Any => true,
                Scope::Namespaced => resource.namespaced,
                Scope::Cluster => !resource.namespaced,
            }
            && (self.names.is_empty() || self.names.iter().any(|name| name == input.name))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_api::discovery::BUILTIN;
    use serde_json::json;

    use super::*;

    #[test]
    fn rules_match_operations_resources_scopes_and_names() {
        let matches = |changed: Value, input: RuleInput<'_>, group: &str, plural: &str| {
            let mut rule = json!({
                "operations": ["CREATE", "UPDATE"], "apiGroups": ["*"], "apiVersions": ["v1"],
                "resources": ["pods", "pods/status", "nodes", "deployments/*"], "scope": "*"
            });
            rule.as_object_mut().unwrap().extend(changed.as_object().unwrap().clone());
            let rules = rules(&json!({ "rules": [rule] }), "rules");
            rules[0].matches(input, BUILTIN.find(group, "v1", plural).unwrap())
        };
        let create = RuleInput { operation: Operation::Create, subresource: "", name: "a" };
        let of = |subresource| RuleInput { subresource, ..create };
        for (changed, input, group, plural, expected) in [
            (json!({}), create, "", "pods", true),
            (json!({}), RuleInput { operation: Operation::Delete, ..create }, "", "pods", false),
            (json!({"operations": ["*"]}), RuleInput { operation: Operation::Connect, ..create }, "", "pods", true),
            (json!({}), of("status"), "", "pods", true),
            (json!({}), of("exec"), "", "pods", false),
            (json!({"resources": ["*"]}), of("status"), "", "pods", false),
            (json!({"resources": ["*/*"]}), create, "", "pods", true),
            // As upstream, `*` also matches requests without a subresource.
            (json!({}), create, "apps", "deployments", true),
            (json!({"apiGroups": [""]}), create, "apps", "deployments", false),
            (json!({"apiVersions": ["v2"]}), create, "", "pods", false),
            (json!({"scope": "Namespaced"}), create, "", "nodes", false),
            (json!({"scope": "Cluster"}), create, "", "nodes", true),
            (json!({"scope": "Cluster"}), create, "", "pods", false),
            (json!({"resourceNames": ["b", "a"]}), create, "", "pods", true),
            (json!({"resourceNames": ["b"]}), create, "", "pods", false),
        ] {
            assert_eq!(matches(changed.clone(), input, group, plural), expected, "{changed} {plural}");
        }
    }

    #[test]
    fn object_selectors_never_match_connections() {
        let missing = json!({"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]});
        let selects = |selector: &Value, operation, object: Value| {
            let criteria = Criteria::of_policy(&json!({ "objectSelector": selector }));
            criteria.selects(operation, [Some(&object), None])
        };
        assert!(selects(&missing, Operation::Create, json!({})));
        assert!(!selects(&missing, Operation::Create, json!({"metadata": {"labels": {"a": "b"}}})));
        assert!(!selects(&missing, Operation::Connect, json!({})));
        assert!(selects(&json!({}), Operation::Connect, json!({})));
    }

    #[test]
    fn webhook_without_rules_matches_nothing_and_binding_everything() {
        assert!(Criteria::of_webhook(&json!({})).rules.is_some_and(|rules| rules.is_empty()));
        assert!(Criteria::of_policy(&json!({"objectSelector": {}})).rules.is_none());
    }
}
