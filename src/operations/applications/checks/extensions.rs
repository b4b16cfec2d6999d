//! Reads the servers that extend the API (admission webhooks, conversion webhooks and APIServices), and checks the APIServices.

use std::collections::BTreeMap;

use http::Uri;
use kontiki_api::object::Fields;
use kontiki_api::selector::LabelSelector;
use kontiki_outgoing::observed::{admission_key, conversion_key};
use kontiki_pki::proxy::Origin;
use kontiki_server::aggregator::services::TABLE as API_SERVICES;
use kontiki_storage::{Kept, Revision, View};
use serde_json::Value;

use super::Run;
use super::certificates::{self, Validity};
use crate::applications::facts::Facts;
use crate::applications::kinds::API_SERVICE;
use crate::applications::objects::{decode_marked, last_written, name_of, time_at};
use crate::status::workloads::abbreviate;

const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// A server, and the object that configures it.
pub(super) struct Backend {
    /// `kind/name`, as kubectl accepts it.
    pub object: String,
    pub resource: &'static str,
    pub service: Option<ServicePort>,
    pub host_and_port: String,
    pub ca_bundle: String,
}

pub(super) struct ServicePort {
    pub namespace: String,
    pub name: String,
    pub port: u16,
}

impl Backend {
    /// `config` is a `clientConfig`, or the spec of an APIService.
    fn new(resource: &'static str, name: &str, config: &Value) -> Backend {
        let service = config.at(&["service"]).map(|service| ServicePort {
            namespace: service.text_at(&["namespace"]).to_owned(),
            name: service.text_at(&["name"]).to_owned(),
            port: service.int_at(&["port"]).and_then(|port| port.try_into().ok()).unwrap_or(443),
        });
        let host_and_port = match &service {
            Some(ServicePort { namespace, name, port }) => format!("{name}.{namespace}.svc:{port}"),
            None => config.text_at(&["url"]).parse::<Uri>().map(|uri| Origin::of(&uri).authority()).unwrap_or_default(),
        };
        let singular = resource.split_once("s.").map_or(resource, |(singular, _)| singular);
        Backend {
            object: format!("{singular}/{name}"),
            resource,
            service,
            host_and_port,
            ca_bundle: config.text_at(&["caBundle"]).to_owned(),
        }
    }
}

pub(super) struct Webhook {
    pub backend: Backend,
    pub name: String,
    /// The key of its failed calls in the members' observations.
    pub failure_key: String,
    /// The revision and the time of the last change to its configuration.
    pub revision: Revision,
    pub configured_at: Option<i64>,
    pub ignores_failure: bool,
    pub intercepts_new_pods: bool,
    /// Describes the requests that need the webhook.
    pub intercepts: String,
}

pub(super) fn revision_of(object: &Value) -> Revision {
    object.text_at(&["metadata", "resourceVersion"]).parse().unwrap_or(0)
}

/// The admission webhooks that have rules.
pub(super) fn admission_webhooks(facts: &Facts) -> Vec<Webhook> {
    let mut webhooks = Vec::new();
    for configuration in &facts.webhook_configurations {
        let kind = configuration.text_at(&["kind"]);
        let configuration_name = configuration.text_at(&["metadata", "name"]);
        let resource = match kind {
            "MutatingWebhookConfiguration" => "mutatingwebhookconfigurations.admissionregistration.k8s.io",
            _ => "validatingwebhookconfigurations.admissionregistration.k8s.io",
        };
        for hook in configuration.list_at(&["webhooks"]).iter().filter(|hook| !hook.list_at(&["rules"]).is_empty()) {
            webhooks.push(Webhook {
                backend: Backend::new(resource, configuration_name, &hook["clientConfig"]),
                name: hook.text_at(&["name"]).to_owned(),
                failure_key: admission_key(kind, configuration_name, hook.text_at(&["name"])),
                revision: revision_of(configuration),
                configured_at: last_written(configuration),
                ignores_failure: hook.text_at(&["failurePolicy"]) == "Ignore",
                intercepts_new_pods: intercepts_new_pods(hook),
                intercepts: describe_rules(hook),
            });
        }
    }
    webhooks
}

fn selectors(hook: &Value) -> [LabelSelector; 2] {
    ["namespaceSelector", "objectSelector"].map(|field| LabelSelector::of_object(hook.at(&[field])))
}

/// Whether the webhook is called for new pods that haven't opted in with a label.
fn intercepts_new_pods(hook: &Value) -> bool {
    let covers_pods = |rule: &Value| {
        let has_any = |field: &str, wanted: &[&str]| {
            rule.list_at(&[field]).iter().filter_map(Value::as_str).any(|item| wanted.contains(&item))
        };
        has_any("operations", &["CREATE", "*"])
            && has_any("apiGroups", &["", "*"])
            && has_any("resources", &["pods", "pods/*", "pods/binding", "*", "*/*"])
            && rule.text_at(&["scope"]) != "Cluster"
    };
    hook.list_at(&["rules"]).iter().any(covers_pods)
        && selectors(hook).iter().all(|selector| selector.matches(|_| None))
}

/// For example, `CREATE/UPDATE of deployments in apps`.
fn describe_rules(hook: &Value) -> String {
    let describe = |rule: &Value| {
        let items = |field: &str| {
            rule.list_at(&[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>()
        };
        let operations = items("operations").join("/").replace('*', "any write");
        let groups = items("apiGroups");
        let in_groups = if groups == [""] { String::new() } else { format!(" in {}", abbreviate(&groups)) };
        format!("{operations} of {}{in_groups}", abbreviate(&items("resources")))
    };
    let rules: Vec<String> = hook.list_at(&["rules"]).iter().map(describe).collect();
    let is_selective =
        selectors(hook).iter().any(|selector| !selector.is_empty()) || !hook.list_at(&["matchConditions"]).is_empty();
    format!("{}{}", abbreviate(&rules), if is_selective { " where its selectors match" } else { "" })
}

/// The conversion webhooks by CRD key. CRDs are large, so only the changed ones are decoded.
#[derive(Default)]
pub(super) struct ConversionWebhooks {
    revision: Revision,
    by_key: BTreeMap<String, Webhook>,
}

impl ConversionWebhooks {
    pub fn current(&mut self, view: &View) -> impl Iterator<Item = &Webhook> + use<'_> {
        self.by_key.retain(|key, webhook| view.kept(key).is_some_and(|record| record.modified() == webhook.revision));
        for record in view.scan(&format!("{CRDS}/")).filter(|record| record.modified() > self.revision) {
            self.by_key.extend(conversion_webhook(record).map(|webhook| (record.key().as_str().to_owned(), webhook)));
        }
        self.revision = view.revision();
        self.by_key.values()
    }
}

fn conversion_webhook(record: &Kept) -> Option<Webhook> {
    let crd: Value = decode_marked(record, &[r#""strategy":"Webhook""#])?;
    // With a single version, there is nothing to convert.
    let spec = crd.at(&["spec"]).filter(|spec| spec.list_at(&["versions"]).len() > 1)?;
    Some(Webhook {
        backend: Backend::new(CRDS, name_of(record), spec.at(&["conversion", "webhook", "clientConfig"])?),
        name: "the conversion webhook".to_owned(),
        failure_key: conversion_key(spec.text_at(&["names", "kind"]), spec.text_at(&["group"])),
        revision: record.modified(),
        configured_at: last_written(&crd),
        ignores_failure: false,
        intercepts_new_pods: false,
        intercepts: "reads and writes in other versions, including those for garbage collection and namespace deletion"
            .to_owned(),
    })
}

pub(super) fn check_api_services(run: &mut Run<'_>) {
    for record in run.facts.view.scan(&format!("{API_SERVICES}/")) {
        let Some(object) = decode_marked::<Value>(record, &[r#""service":{"#]) else { continue };
        let spec = &object["spec"];
        let backend = Backend::new(API_SERVICES, name_of(record), spec);
        if spec.bool_at(&["insecureSkipTLSVerify"]) != Some(true) {
            certificates::check(run, &backend, Validity::of_bundle(&backend.ca_bundle, run.facts.now));
        }

        let available =
            object.list_at(&["status", "conditions"]).iter().find(|condition| condition["type"] == "Available");
        let Some(condition) = available.filter(|condition| condition["status"] != "True") else { continue };
        let users = match spec.text_at(&["group"]) {
            "metrics.k8s.io" => "`kubectl top`, autoscaling",
            "custom.metrics.k8s.io" | "external.metrics.k8s.io" => "autoscaling",
            _ => "its API",
        };
        let message = format!("blocks {users} and the deletion of namespaces: {}", condition.text_at(&["message"]));
        let since = time_at(condition, &["lastTransitionTime"]).unwrap_or(0);
        run.problems
            .add(API_SERVICE.at(&backend.object, &message).since(since, run.cluster_grace()).revealing(API_SERVICES));
    }
}
