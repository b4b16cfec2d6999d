//! `kontiki kubeconfig node NAME --script`: prints a shell script that installs new credentials on a node.
//!
//! The script needs neither Kontiki on the node nor the node's old credentials, so it also works after an emergency rotation.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use http::Method;
use kontiki_auth::NODE_PREFIX;
use kontiki_auth::certificates::to_pem;
use kontiki_auth::revocations::{Revocation, Subject};
use kontiki_operations::keys::revocations::PATH;
use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_pki::{Authority, Pair, pem};
use serde::Deserialize;
use serde_json::{Value, json};

use super::revoke::{change, request};
use kontiki_console::connection::{Cluster, Request};

const FUNCTIONS: &str = include_str!("node_script.sh");

/// Issues a certificate for the node, and returns the script that installs it. `node` must be a valid node name.
pub(super) fn create(
    node: &str,
    authority: &Authority,
    pki_dir: &Path,
    admin: Kubeconfig,
    lifetime: Duration,
) -> anyhow::Result<String> {
    let user = format!("{NODE_PREFIX}{node}");
    let Pair { certificate, key } = authority.kubelet_credentials(&user, lifetime).context("--pki-dir")?;

    // Only the signing CA, so that the kubelet stops accepting certificates of its predecessor.
    let current_ca = pem::chain(&authority.certificate).first().map(to_pem).context("--pki-dir: ca.crt is empty")?;
    let keyring = Keyring::read(pki_dir).context("--pki-dir")?;
    let rotated_cas = keyring.rotation.slots.get(&Kind::Ca).into_iter().flat_map(|slot| slot.all());
    let cluster_key_ids = Vec::from_iter(rotated_cas.chain([current_ca.as_str()]).filter_map(first_id)).join(" ");

    // A service runs this command as root, and must not start a credential plugin that the replica's user has configured.
    let Kubeconfig { server, certificate_authority, client, .. } = admin;
    let admin = Kubeconfig { server, certificate_authority, client, ..Kubeconfig::default() };
    admit_if_once_revoked(&Cluster::new(admin), node, &certificate)?;

    // Each argument is validated or newly encoded, so none contains a quote. The braces keep a truncated script from running.
    let current_ca = current_ca.trim_end();
    let call = format!("install_credentials '{node}' '{certificate}{key}' '{current_ca}' '{cluster_key_ids}'");
    Ok(format!("#!/bin/sh\n{FUNCTIONS}\n{{ {call}; }}\n"))
}

/// A node name that was once revoked works only with admitted keys. Admits the certificate's key if the name has a successor, and
/// fails if the name is still revoked.
fn admit_if_once_revoked(admin: &Cluster, node: &str, certificate: &str) -> anyhow::Result<()> {
    let user = format!("{NODE_PREFIX}{node}");
    let answer: Value = request(admin, Request::get(PATH))
        .with_context(|| format!("--script needs a running replica, to check that {node} is not revoked"))?;
    let subject = json!(Subject::User(user.clone()));
    let mut rows = answer["revocations"].as_array().into_iter().flatten();
    let Some(row) = rows.find(|row| row["subject"] == subject) else { return Ok(()) };

    ensure!(
        Revocation::deserialize(&row["revocation"])?.admitted.is_some(),
        "the node {node} is revoked. If the machine is yours again, run `kontiki revoke admit --node {node}` first"
    );
    let key_id = first_id(certificate).context("the new certificate has no key")?;
    let parameters = vec![("user", user), ("admit", "true".into()), ("successor", key_id)];
    request::<Value>(admin, change(Method::DELETE, parameters)).map(drop)
}
