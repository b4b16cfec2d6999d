//! The permission to sign the certificate requests of pods.

use kontiki_api::field::{Errors, Path, go_quote};
use kontiki_api::kinds::certificates::pod_status;
use kontiki_api::object::Fields;
use serde_json::Value;

use crate::resources::{Request, admission};

/// Checks that only its signer changes the status of a pod's certificate request. This is no admission plugin, so it
/// can't be disabled.
pub fn check_status(request: &Request, object: &Value, old: &Value, errors: &mut Errors) {
    let is_request = &*request.resource.table == "podcertificaterequests.certificates.k8s.io";
    if !is_request || request.resource.custom().is_some() || !errors.is_empty() {
        return;
    }
    let signer = old.text_at(&["spec", "signerName"]);
    if pod_status::is_changed(object, old) && !admission::attributes(request).may_use_signer("sign", signer) {
        let (user, signer) = (go_quote(&request.user.name), go_quote(signer));
        let detail = format!("User {user} is not permitted to \"sign\" for signer {signer}");
        errors.forbidden(&Path::new("spec.signerName"), detail);
    }
}
