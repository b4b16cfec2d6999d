//! DefaultIngressClass assigns the default class to new Ingresses without one. DenyServiceExternalIPs rejects new
//! `externalIPs` in Services.

use std::collections::HashSet;

use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use serde_json::Value;

use super::stored::newest_annotated;
use crate::{Admission, Operation, Plugin, admitted, unchanged};

pub(super) const DEFAULT_INGRESS_CLASS: Plugin = Plugin {
    handles: |admission| {
        admission.operation == Operation::Create && admission.is_main_resource("ingresses.networking.k8s.io")
    },
    mutate: set_class,
    validate: admitted,
};

/// External IPs let the creator of a service intercept traffic to other hosts (CVE-2020-8554).
pub(super) const DENY_EXTERNAL_ADDRESSES: Plugin = Plugin {
    handles: |admission| admission.operation != Operation::Delete && admission.is_main_resource("services"),
    mutate: unchanged,
    validate: deny_external_addresses,
};

fn set_class(admission: &mut Admission<'_>, ingress: &mut Value) -> Result<()> {
    let annotation = ["metadata", "annotations", "kubernetes.io/ingress.class"];
    if ingress.at(&["spec", "ingressClassName"]).is_some() || ingress.at(&annotation).is_some() {
        return Ok(());
    }
    let default_annotations = ["ingressclass.kubernetes.io/is-default-class"];
    if let Some(class) = newest_annotated(admission.view, "ingressclasses.networking.k8s.io/", &default_annotations)? {
        ingress.set(&["spec", "ingressClassName"], class);
    }
    Ok(())
}

fn deny_external_addresses(admission: &mut Admission<'_>, service: &Value) -> Result<()> {
    fn addresses(service: &Value) -> &[Value] {
        service.list_at(&["spec", "externalIPs"])
    }
    let old_addresses: HashSet<&Value> = admission.old.into_iter().flat_map(addresses).collect();
    if addresses(service).iter().all(|address| old_addresses.contains(address)) {
        Ok(())
    } else {
        Err(admission.forbidden(service, "Use of external IPs is denied by admission control"))
    }
}
