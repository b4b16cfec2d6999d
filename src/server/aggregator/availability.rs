//! Checks whether the server of an API service is available, in the order and with the messages of kube-apiserver.

use std::hash::{DefaultHasher, Hash, Hasher};

use futures_util::future::select_ok;
use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_outgoing::services::slices;
use kontiki_storage::View;
use kontiki_store::decode_stored;
use serde_json::Value;
use tokio::time::{Duration, timeout};

use super::Aggregator;
use super::proxy::endpoint;
use super::services::{ApiService, Remote};

/// Requests that are sent at the same time: each goes to a random endpoint, and one success is enough.
const ATTEMPTS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(5);

/// The condition `Available`, without its time.
#[derive(Debug, PartialEq)]
pub struct Condition {
    pub status: &'static str,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    fn missing(reason: &'static str, message: String) -> Condition {
        Condition { status: "False", reason, message }
    }

    /// The server was asked and has not answered, so it is asked again soon.
    pub fn is_unanswered(&self) -> bool {
        self.reason == "FailedDiscoveryCheck"
    }
}

impl Aggregator {
    pub async fn check(&self, view: &View, service: &ApiService) -> Condition {
        let Some(remote) = &service.remote else {
            let message = "Local APIServices are always available".into();
            return Condition { status: "True", reason: "Local", message };
        };
        if let Some(missing) = missing(view, remote) {
            return missing;
        }
        let path = service.path();
        let url =
            endpoint(view, remote).map(|endpoint| format!("https://{endpoint}{path}")).map_err(|error| error.message);
        let attempts = (0..ATTEMPTS).map(|_| Box::pin(self.attempt(service, &path, &url)));
        match select_ok(attempts).await {
            Ok(_) => Condition { status: "True", reason: "Passed", message: "all checks passed".into() },
            Err(message) => Condition::missing("FailedDiscoveryCheck", message),
        }
    }

    async fn attempt(&self, service: &ApiService, path: &str, url: &Result<String, String>) -> Result<(), String> {
        let url = url.as_ref().map_err(String::clone)?;
        let answered = timeout(TIMEOUT, self.get(service, path, Default::default())).await;
        let failure = match answered {
            Ok(Ok(response)) if response.status().is_success() => return Ok(()),
            Ok(Ok(response)) => format!("bad status from {url}: {}", response.status().as_u16()),
            Ok(Err(error)) => error,
            Err(_) => format!("Get {}: {}", go_quote(url), super::proxy::DEADLINE_EXCEEDED),
        };
        Err(format!("failing or missing response from {url}: {failure}"))
    }
}

/// The part of the service that is missing in the store, if any.
fn missing(view: &View, remote: &Remote) -> Option<Condition> {
    let Remote { namespace, service: name, port, .. } = remote;
    let place = format!("service/{name} in {}", go_quote(namespace));
    let record = view.get(&format!("services/{namespace}/{name}"));
    let Some(service) = record.and_then(|record| decode_stored(record).ok()) else {
        return Some(Condition::missing("ServiceNotFound", format!("{place} is not present")));
    };
    if service.text_at(&["spec", "type"]) != "ClusterIP" {
        return None;
    }
    let ports = service.list_at(&["spec", "ports"]);
    let Some(found) = ports.iter().find(|found| found.int_at(&["port"]) == Some(i64::from(*port))) else {
        return Some(Condition::missing("ServicePortError", format!("{place} is not listening on port {port}")));
    };
    let port_name = found.text_at(&["name"]);
    let mut slices = slices(view, namespace, name).peekable();
    if slices.peek().is_none() {
        let message = format!("cannot find endpointslices for {place}");
        return Some(Condition::missing("EndpointsNotFound", message));
    }
    let is_ready = |endpoint: &Value| endpoint.bool_at(&["conditions", "ready"]) != Some(false);
    let has_port = |port: &Value| port.text_at(&["name"]) == port_name && port.int_at(&["port"]).is_some();
    let mut usable = slices.filter(|slice| {
        slice.list_at(&["endpoints"]).iter().any(is_ready) && slice.list_at(&["ports"]).iter().any(has_port)
    });
    if usable.next().is_none() {
        let message = format!("endpointslices for {place} have no addresses with port name {}", go_quote(port_name));
        return Some(Condition::missing("MissingEndpoints", message));
    }
    None
}

/// A hash of the stored objects on which the check depends. `None`: the API service is local.
pub fn inputs(view: &View, service: &ApiService) -> Option<u64> {
    let remote = service.remote.as_ref()?;
    let mut hasher = DefaultHasher::new();
    service.spec.hash(&mut hasher);
    view.get(&format!("services/{}/{}", remote.namespace, remote.service))
        .map(|found| found.modified)
        .hash(&mut hasher);
    for record in view.prefix(&format!("endpointslices.discovery.k8s.io/{}/", remote.namespace)) {
        record.modified.hash(&mut hasher);
    }
    Some(hasher.finish())
}
