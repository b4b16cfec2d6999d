//! The audit webhook: a server that receives events as an `EventList`.

use std::time::Duration;

use bytes::Bytes;
use kontiki_base::backoff::Backoff;
use kontiki_base::config::ConfigError;
use kontiki_outgoing::callouts::{CalloutError, Webhook};
use kontiki_outgoing::causes;
use kontiki_outgoing::egress::Egress;
use kontiki_pki::kubeconfig::Kubeconfig;
use tokio::time::sleep;

use super::delivery::Entry;
use super::event::ITEM_START;
use super::losses;
use crate::config::AuditWebhook;

/// The timeout of a call, as in kube-apiserver.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts to send a batch.
const ATTEMPTS: usize = 5;

/// Sends batches of events to the audit webhook.
#[derive(Clone)]
pub struct WebhookBackend {
    webhook: Webhook,
    backoff: Backoff,
    max_batch_bytes: usize,
}

impl WebhookBackend {
    /// Must be called within the runtime that does the server's I/O.
    pub fn new(egress: &Egress, config: &AuditWebhook) -> Result<WebhookBackend, ConfigError> {
        let error = |problem: String| ConfigError {
            flag: "--audit-webhook-config-file",
            problem,
            fix: "use a kubeconfig whose cluster is the webhook".to_owned(),
        };
        let kubeconfig = Kubeconfig::read(&config.kubeconfig).map_err(|cause| error(cause.to_string()))?;
        let webhook = Webhook::from_kubeconfig(egress, &kubeconfig)
            .map_err(|cause| error(format!("{}: {cause}", config.kubeconfig.display())))?;
        let truncation = config.delivery.truncation;
        let max_batch_bytes = truncation.map_or(usize::MAX, |truncation| truncation.max_batch_bytes);
        Ok(WebhookBackend { webhook, backoff: Backoff::of_webhooks(config.initial_backoff), max_batch_bytes })
    }

    /// Sends the events in lists of limited size. A list that fails doesn't affect the others.
    pub async fn send(&self, mut events: Vec<Entry>) {
        while !events.is_empty() {
            let count = self.next_list_length(&events);

            let outcome = self.post(&events[..count]).await;
            if let Err(error) = &outcome {
                losses::record("webhook", count, format_args!("the audit webhook failed: {error}"));
                let cause = causes::of(&error.to_string());
                tracing::error!(cause, %error, lost = count, "audit events are lost: the audit webhook failed");
            }
            events.drain(..count).for_each(|event| event.settle(outcome.is_ok()));
        }
    }

    /// Returns how many of the first events fit into one list. An oversized event gets a list of its own.
    fn next_list_length(&self, events: &[Entry]) -> usize {
        let mut bytes = 0;
        for (index, event) in events.iter().enumerate() {
            bytes += event.text.len();
            if bytes > self.max_batch_bytes {
                return index.max(1);
            }
        }
        events.len()
    }

    /// Posts one list. Retries after any error, because the events would be lost.
    async fn post(&self, events: &[Entry]) -> Result<(), CalloutError> {
        let body = encode_event_list(events.iter().map(|entry| &*entry.text));
        for pause in self.backoff.pauses().take(ATTEMPTS - 1) {
            match self.webhook.send_document(body.clone(), TIMEOUT).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(%error, "failed to call the audit webhook"),
            }
            sleep(pause).await;
        }
        self.webhook.send_document(body, TIMEOUT).await
    }
}

/// Encodes an `EventList`. Its items have no `kind` and `apiVersion`.
fn encode_event_list<'e>(events: impl Iterator<Item = &'e [u8]>) -> Bytes {
    let mut body = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#.to_vec();
    for (index, event) in events.enumerate() {
        body.extend_from_slice(if index == 0 { b"{" } else { b",{" });
        body.extend_from_slice(event.strip_prefix(ITEM_START.as_bytes()).unwrap_or(event));
    }
    body.extend_from_slice(b"]}\n");
    body.into()
}
