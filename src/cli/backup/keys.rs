//! The CAs and keys in a backup: checks that a restored cluster would work with them, and writes them to its directories.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use kontiki_api::time::unix_now;
use kontiki_backup::credentials::{Credentials, SIGNING_KEY_FLAG};
use kontiki_backup::state::State;
use kontiki_pki::pem;
use kontiki_storage::create_private_dir;

use super::survey::NO_CA_KEY;
use crate::own_keys;
use kontiki_server::config::decode_providers;

/// The name of the EncryptionConfiguration file in a restored data directory.
const ENCRYPTION_FILE: &str = "encryption.yaml";
const FLAGS_DIR: &str = "flags";

/// Fails unless a replica would start with these keys and accept the clients of the cluster in `state`.
pub(super) fn check(keys: &Credentials, state: &State) -> anyhow::Result<()> {
    keys.file("ca.key").context(NO_CA_KEY)?;
    let public_keys = |text: &str| pem::blocks(text).filter_map(|block| block.public_key().ok()).collect::<Vec<_>>();
    for name in ["ca", "peer-ca"] {
        let [certificate, key] = ["crt", "key"].map(|kind| keys.file(&format!("{name}.{kind}")).unwrap_or_default());
        let key_matches = public_keys(key).first().is_some_and(|key| public_keys(certificate).contains(key));
        ensure!(
            key_matches,
            "the backup is missing the private key for {name}.crt, which a restored replica needs for its \
             certificates"
        );
        ensure!(
            kontiki_pki::expires(certificate) > i64::try_from(unix_now()).ok(),
            "{name}.crt in the backup has expired"
        );
    }

    let is_trusted = own_keys::trusts_ca(state, keys.file("ca.crt").unwrap_or_default());
    ensure!(is_trusted != Some(false), "ca.crt in the backup is not a CA of the cluster, so no kubelet would work");
    ensure!(
        own_keys::accepts_signing_key(state, keys.token_key()) != Some(false),
        "the backup is missing the service account signing key, so all pod tokens would be rejected"
    );
    keys.encryption.as_deref().map(decode_providers).transpose().map(drop)
}

/// Writes the backup's EncryptionConfiguration into a directory and returns its path. `None` if the backup has none.
pub(super) fn unpack_encryption(keys: &Credentials, dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let Some(content) = &keys.encryption else { return Ok(None) };
    let path = dir.join(ENCRYPTION_FILE);
    kontiki_pki::write(&path, content, 0o600)?;
    Ok(Some(path))
}

/// Writes the CAs and keys into a PKI directory, and fails if a shared file already exists there with other contents.
/// Files that the cluster got through flags go into the subdirectory `flags`. Returns the `kontiki serve` flags that name them.
pub(super) fn unpack(keys: &Credentials, dir: &Path) -> anyhow::Result<Vec<String>> {
    let has_local_credentials = ["ca.key", "apiserver.crt"].iter().any(|name| dir.join(name).exists());
    ensure!(
        keys.file("ca.key").is_some() || has_local_credentials,
        "{NO_CA_KEY}: copy it, or the certificates of a replica, to {}",
        dir.display()
    );
    for (name, content) in kontiki_pki::pack(dir)? {
        let is_same = keys.file(&name).is_none_or(|backed_up| backed_up == content);
        ensure!(
            is_same,
            "{} differs from the file in the backup: move {} aside",
            dir.join(name).display(),
            dir.display()
        );
    }
    kontiki_pki::unpack(dir, &keys.pki)?;

    let mut flags = Vec::new();
    for FlagFile { flag, path, content } in flag_files(keys, dir) {
        let dir = dir.join(FLAGS_DIR);
        create_private_dir(&dir).with_context(|| dir.display().to_string())?;
        kontiki_pki::write(&path, content, 0o600)?;
        flags.push(format!("--{flag}={}", path.display()));
    }
    Ok(flags)
}

/// The names and values of the `kontiki serve` flags for all files that a restore would unpack.
pub(super) fn serve_flags(keys: &Credentials, data_dir: &Path, pki_dir: &Path) -> Vec<(String, String)> {
    let encryption = keys.encryption.as_ref().map(|_| ("encryption-provider-config", data_dir.join(ENCRYPTION_FILE)));
    let files = flag_files(keys, pki_dir).into_iter().map(|file| (file.flag, file.path)).chain(encryption);
    files.map(|(flag, path)| (flag.to_owned(), path.display().to_string())).collect()
}

/// A file that the cluster got through a flag.
struct FlagFile<'k> {
    flag: &'static str,
    path: PathBuf,
    content: &'k str,
}

fn flag_files<'k>(keys: &'k Credentials, pki_dir: &Path) -> Vec<FlagFile<'k>> {
    let mut files = Vec::new();
    // Accept only known flags, because anyone with the backup's encryption key can choose the names in it.
    for flag in [SIGNING_KEY_FLAG, "service-account-key-file", "client-ca-file"] {
        for (index, content) in keys.flags.get(flag).into_iter().flatten().enumerate() {
            files.push(FlagFile { flag, path: pki_dir.join(FLAGS_DIR).join(format!("{flag}-{index}.pem")), content });
        }
    }
    files
}
