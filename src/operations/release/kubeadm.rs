//! Tells kubeadm about a blocked Kubernetes version change, in the responses to its ordinary requests.
//!
//! Any client can send kubeadm's user agent. The reasons name users and objects of all namespaces, so they require authorization.

use kontiki_api::error::{ApiError, Result};
use kontiki_auth::authorize::ResourceOrPath;
use kontiki_auth::{Attributes, Decision, User};
use kontiki_base::request::{RequestInfo, Verb};
use kontiki_outgoing::external::Calls;
use kontiki_resources::Context;

use super::RELEASE;
use super::report::Report;

const REASONS_WITHHELD: &str = "the Kubernetes upgrade is blocked. An administrator can see why with `kontiki status`";

/// Makes `kubeadm upgrade` fail if the upgrade is blocked. kubeadm treats running pods as success, so its pod reads get an error,
/// after which it restores the old manifests. A rollback only gets warnings, because it takes effect with the last machine.
pub(crate) async fn notify(
    context: &Context,
    user: &User,
    request: &RequestInfo,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let report = Report::of(context);
    let reasons = Vec::from_iter(report.waiting());
    if reasons.is_empty() {
        return Ok(());
    }

    let shows_reasons = may_read_reasons(context, user).await?;
    if shows_reasons {
        warnings.extend(reasons);
    }
    match report.blocked_upgrade() {
        Some(reason) if request.resource == "pods" && request.verb == Verb::Get => {
            let message = if shows_reasons { reason } else { REASONS_WITHHELD.to_owned() };
            Err(ApiError::new(409, "Conflict", message))
        }
        _ => Ok(()),
    }
}

/// Whether the user may read [`RELEASE`], or every object. kubeadm's `admin.conf` has only the second permission.
async fn may_read_reasons(context: &Context, user: &User) -> Result<bool> {
    let everything = ResourceOrPath::Resource { group: "*", resource: "*", subresource: "", namespace: "", name: "" };
    let permissions =
        [Attributes::new(user, "get", ResourceOrPath::Path(RELEASE)), Attributes::new(user, "list", everything)];
    let calls = Calls::default();
    for attributes in &permissions {
        let decision = calls.decide(|| context.authorizer.authorize(attributes, &calls)).await?;
        if matches!(decision, Decision::Allow(_)) {
            return Ok(true);
        }
    }
    Ok(false)
}
