//! Permissions for signers: to approve requests, to sign certificates and to attest trust bundles.

use kontiki_api::field::{Errors, Path, go_quote};
use kontiki_api::kinds::certificates::pod_status;
use kontiki_api::object::Fields;
use kontiki_auth::authorize::Target;
use kontiki_auth::{Attributes, Decision};
use serde_json::Value;

use crate::resources::Request;

/// Whether the user may perform `verb` for this signer, or for all signers of its domain.
pub fn is_allowed(request: &Request, verb: &str, signer: &str) -> bool {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    [signer, &domain].iter().any(|name| {
        let group = "certificates.k8s.io";
        let what = Target::Resource { group, resource: "signers", subresource: "", namespace: "", name };
        matches!(request.authorize(&Attributes::new(&request.user, verb, what)), Decision::Allow(_))
    })
}

/// Checks that only its signer changes the status of a pod's certificate request. This is no admission plugin, so it
/// can't be disabled.
pub fn check_status(request: &Request, object: &Value, old: &Value, errors: &mut Errors) {
    let is_request = &*request.resource.table == "podcertificaterequests.certificates.k8s.io";
    if !is_request || request.resource.custom().is_some() || !errors.is_empty() {
        return;
    }
    let signer = old.text_at(&["spec", "signerName"]);
    if pod_status::is_changed(object, old) && !is_allowed(request, "sign", signer) {
        let (user, signer) = (go_quote(&request.user.name), go_quote(signer));
        let detail = format!("User {user} is not permitted to \"sign\" for signer {signer}");
        errors.forbidden(&Path::new("spec.signerName"), detail);
    }
}
