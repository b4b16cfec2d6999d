//! Explanations for a rotation that waits or is rejected. `checklist` has the operator's steps.
//!
//! A *holder* is a member or client that uses a key, or a credential signed by it.

use kontiki_pki::inventory::Kind;
use kontiki_pki::rotation::VERIFIERS;

/// Explains why the `Trust` phase still waits for this holder.
pub(super) fn awaited(holder: &str) -> &'static str {
    if holder == VERIFIERS { "may cache the earlier key set for an hour" } else { "doesn't have the new key yet" }
}

/// The error for a CA that can't cross-sign its successor, with the manual procedure.
pub(super) fn no_cross_signing(kind: Kind, why: &str) -> String {
    let [certificate, key] = kind.files();
    format!(
        "{kind} can't be rotated without locking out clients: {why}. If an outside CA owns it, append the new certificate to \
         {certificate} on every replica and client, then put it first and replace {key}, and finally remove the old one"
    )
}
