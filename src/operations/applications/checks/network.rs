//! Checks the cluster DNS Service and the ServiceCIDRs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use kontiki_api::object::Fields;
use kontiki_outgoing::services::slices;
use kontiki_storage::View;
use serde_json::Value;

use super::Run;
use crate::applications::kinds::*;
use crate::applications::objects::{decode, decode_marked, last_written, name_of};
use crate::applications::problem::counted;
use crate::settings::Published;

/// The cluster DNS Service in kube-system. Distributions differ in its name, but keep the label.
pub fn dns_service(view: &View) -> Option<Value> {
    let named = |name: &str| decode(view.kept(&format!("services/kube-system/{name}"))?);
    let is_dns = |service: &Value| {
        let has_dns_port = service.list_at(&["spec", "ports"]).iter().any(|port| port.int_at(&["port"]) == Some(53));
        has_dns_port && service.text_at(&["metadata", "labels", "k8s-app"]) == "kube-dns"
    };
    let labeled =
        || view.scan("services/kube-system/").filter_map(|record| decode_marked(record, &["kube-dns"])).find(is_dns);
    named("kube-dns").or_else(labeled).or_else(|| named("coredns"))
}

pub fn is_ready(endpoint: &Value) -> bool {
    endpoint.bool_at(&["conditions", "ready"]) != Some(false)
}

pub(super) fn check_dns(run: &mut Run<'_>) {
    let view = &run.facts.view;
    let Some(service) = dns_service(view) else {
        if run.facts.settings().is_some_and(|settings| settings.dns) {
            let since = run.first_seen(DNS_MISSING.cause, None);
            run.problems
                .add(DNS_MISSING.at("", "kube-system/kube-dns doesn't exist").since(since, run.cluster_grace()));
        } else {
            run.problems.add(NO_DNS.at("", "kube-system has no Service named or labeled kube-dns"));
        }
        return;
    };

    let name = service.text_at(&["metadata", "name"]);
    let mut unready = 0;
    let mut last_change = last_written(&service);
    for slice in slices(view, "kube-system", name) {
        let endpoints = slice.list_at(&["endpoints"]);
        if endpoints.iter().any(is_ready) {
            return;
        }
        unready += endpoints.len();
        last_change = last_change.max(last_written(&slice));
    }

    let message = match unready {
        0 => "no running pod matches its selector".to_owned(),
        _ => counted("[endpoint exists|endpoints exist], but none is ready", unready),
    };
    let since = run.first_seen(DNS_DOWN.cause, last_change);
    run.problems.add(DNS_DOWN.at(&format!("kube-system/{name}"), &message).since(since, run.cluster_grace()));
}

pub(super) fn check_service_cidrs(run: &mut Run<'_>) {
    let mut overlapping = BTreeSet::new();
    for record in run.facts.view.scan(&format!("{SERVICE_CIDRS}/")) {
        let Some(object) = decode::<Value>(record) else { continue };
        let ranges: Vec<IpNet> =
            object.list_at(&["spec", "cidrs"]).iter().filter_map(|range| range.as_str()?.parse().ok()).collect();
        for range in &ranges {
            check_overlap(run, name_of(record), range, &mut overlapping);
        }
        if name_of(record) == "kubernetes" {
            compare_with_flag(run, &ranges);
        }
    }
}

/// `reported` collects the machines' names, because a machine can be both a member and a node.
fn check_overlap<'a>(run: &mut Run<'a>, service_cidr: &str, range: &IpNet, reported: &mut BTreeSet<&'a str>) {
    let is_inside = |address: &IpAddr| range.contains(address);
    let members = run.facts.members.iter().filter(|member| member.addresses().iter().any(is_inside));
    let nodes = run.nodes.iter().filter(|(_, node)| node.addresses.iter().any(is_inside));
    let virtual_ip = run.facts.virtual_ips.iter().any(is_inside).then_some("the virtual IP");

    let message = format!("inside {range}, the range of the ServiceCIDR {service_cidr}");
    for name in members.map(|member| member.name.as_str()).chain(nodes.map(|(name, _)| name.as_str())).chain(virtual_ip)
    {
        if reported.insert(name) {
            run.problems.add(CIDR_OVERLAP.at(name, &message));
        }
    }
}

fn compare_with_flag(run: &mut Run<'_>, ranges: &[IpNet]) {
    let published = Published::read(&run.facts.view);
    let stored: Vec<String> = ranges.iter().map(|range| range.trunc().to_string()).collect();
    let flags: Vec<&Vec<String>> =
        published.members.values().filter_map(|values| values.get("service-cluster-ip-range")).collect();
    // While the flag is being rolled out, some replica has the stored value, and the difference between replicas is a finding.
    if let Some(flag) = flags.first().filter(|_| !flags.contains(&&stored)) {
        let message = format!("the ServiceCIDR has {}, but the flag is {}", stored.join(","), flag.join(","));
        run.problems.add(CIDR_DIFFERS.at("kubernetes", &message));
    }
}
