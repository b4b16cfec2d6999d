//! The configurations of the encryption at rest in a backup. Replicas may have different keys, and keys change, so whoever writes a
//! snapshot or a piece adds the configuration that opens it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use kontiki_base::metrics::digest;
use kontiki_outgoing::credentials::pki;
use kontiki_storage::{Encryption, Keyring};
use kontiki_store::backup::cipher::Key;
use kontiki_store::encryption::{Providers, file};

use super::catalog::Place;

/// A replica's `--encryption-provider-config`.
#[derive(Clone)]
pub(crate) struct ProviderFile(pub(crate) Option<PathBuf>);

fn prefix(key: &Key) -> String {
    format!("providers-{}-", key.fingerprint())
}

impl ProviderFile {
    /// Does nothing without a key.
    pub(crate) fn write(&self, place: &Place) -> anyhow::Result<()> {
        let Some((path, key)) = self.0.as_ref().zip(place.key.as_ref()) else { return Ok(()) };
        let content = pki::read(path)?;
        let file = place.directory().join(&digest(&content).replace("sha256:", &prefix(key)));
        let is_there = || file.open(Some(key)).and_then(std::io::read_to_string).is_ok_and(|found| found == content);
        // The writers of a snapshot and of a piece may meet here.
        let written = file.create(Some(key), |to| Ok(to.write_all(content.as_bytes())?));
        written.or_else(|error| if is_there() { Ok(()) } else { Err(error) })
    }
}

/// Decrypts with `first`, or else with any configuration in the backup.
pub(crate) fn reader(place: &Place, first: Option<Providers>) -> anyhow::Result<Encryption> {
    let mut all = Vec::from_iter(first);
    if let Some(key) = &place.key {
        let names = place.directory().list_after(&prefix(key))?;
        // An interrupted write leaves a name with a suffix.
        for name in names.iter().filter(|name| name.starts_with(&prefix(key)) && !name.contains('.')) {
            let location = place.directory().join(name);
            let read = || {
                let content = std::io::read_to_string(location.open(Some(key))?)?;
                anyhow::Ok(Providers::decode(&file(Path::new(name)), content.as_bytes())?)
            };
            // The state may not need it.
            all.extend(read().with_context(|| location.to_string()).map_err(|error| eprintln!("warning: {error:#}")));
        }
    }
    let all: Vec<_> = all.iter().filter_map(|providers| providers.reader().keyring().unwrap.clone()).collect();
    let Some(first) = all.first().cloned() else { return Ok(Encryption::default()) };
    let unwrap = move |wrapped: &[u8]| {
        first(wrapped).or_else(|error| all[1..].iter().find_map(|next| next(wrapped).ok()).ok_or(error))
    };
    Ok(Encryption::new(Keyring { unwrap: Some(Arc::new(unwrap)), ..Keyring::default() }))
}
