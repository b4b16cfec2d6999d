//! Makes the shared files follow a [`Rotation`].
//!
//! `ca.crt` and `ca.key` always hold the one CA that signs, because the controller manager takes no bundle. All else is in one file,
//! the keyring, which is also the journal of those that are being replaced. Files with a key that the rotation doesn't know were put
//! there by hand, and stay.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use kontiki_raft_types::member::{generation_line, pin_line};
use serde::{Deserialize, Serialize};

use super::{Phase, Rotation, Slot};
use crate::authority::{Error, fail, read, write};
use crate::inventory::{KEYRING, KeyId, Kind, first_id, key_ids, mode_of};
use crate::{pem, text};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Keyring {
    /// The last one that the files have followed.
    pub rotation: Rotation,
    /// The private keys that don't sign now, but may yet.
    keys: BTreeMap<KeyId, String>,
    /// The files that are still to be written.
    unwritten: BTreeMap<String, String>,
    /// The first `sa.key`. The key of the virtual IP's heartbeats derives from it, and all members must agree on that at all times.
    pub first_token_key: Option<String>,
}

/// Private keys by their id.
pub type PrivateKeys = BTreeMap<KeyId, String>;

/// Several replicas may share a directory. Where it can't be locked, as on some network file systems, each has its own.
fn lock(dir: &Path) -> Option<File> {
    File::open(dir).ok().filter(|dir| dir.lock().is_ok())
}

/// The certificate or the public key that signs, by the files in `dir`.
pub fn signer(dir: &Path, kind: Kind) -> Option<String> {
    let [public, private] = kind.files().map(|name| text::read(&dir.join(name)).ok());
    if kind == Kind::Tokens { Some(pem::private_key(&private?).ok()?.public_key_pem()) } else { public }
}

impl Keyring {
    /// Empty if no key has been rotated.
    pub fn read(dir: &Path) -> Result<Keyring, Error> {
        let path = dir.join(KEYRING);
        match text::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Keyring::default()),
            Err(error) => Err(fail(&path, error)),
            Ok(text) => serde_json::from_str(&text)
                .map_err(|error| fail(&path, format!("is damaged: {error}. Copy it from another replica"))),
        }
    }

    /// One that the files have not followed.
    pub fn of(rotation: Rotation) -> Keyring {
        Keyring { rotation, ..Keyring::default() }
    }

    /// Completes the replacement of files that a crash has interrupted.
    pub fn recover(dir: &Path) -> Result<Keyring, Error> {
        let _lock = lock(dir);
        let mut keyring = Keyring::read(dir)?;
        keyring.write_files(dir).map(|()| keyring)
    }

    fn save(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(KEYRING);
        write(&path, &serde_json::to_string(self).map_err(|error| fail(&path, error))?, 0o600)
    }

    fn write_files(&mut self, dir: &Path) -> Result<(), Error> {
        if self.unwritten.is_empty() {
            return Ok(());
        }
        let unwritten = std::mem::take(&mut self.unwritten);
        // A keyring may come from a backup, so it doesn't choose the names.
        for name in Kind::ALL.into_iter().flat_map(Kind::files) {
            unwritten.get(name).map_or(Ok(()), |content| write(&dir.join(name), content, mode_of(name)))?;
        }
        self.save(dir)
    }

    /// The slot that governs a file, by the key in it.
    pub fn slot_of(&self, kind: Kind, text: &str) -> Option<&Slot> {
        self.rotation.slots.get(&kind).filter(|slot| slot.knows(text))
    }

    /// The private key of a certificate or a public key, from this keyring, the files in `dir`, or `more`.
    pub fn private_key(&self, dir: &Path, public: &str, more: &PrivateKeys) -> Option<String> {
        let id = first_id(public)?;
        let mut files = Kind::ALL.iter().filter_map(|kind| read(&dir.join(kind.files()[1])).ok());
        let kept = self.keys.get(&id).or(more.get(&id)).cloned();
        kept.or_else(|| files.find(|key| first_id(key).as_ref() == Some(&id)))
    }

    /// Makes the files in `dir` follow a rotation, as far as their private keys and those in `more` allow. `flag` is the public key of
    /// `--service-account-signing-key-file`. Returns the keys that are lacking.
    pub fn follow(
        dir: &Path,
        rotation: &Rotation,
        more: &PrivateKeys,
        flag: Option<&str>,
    ) -> Result<Vec<KeyId>, Error> {
        let _lock = lock(dir);
        let mut before = Keyring::read(dir)?;
        before.write_files(dir)?;
        let is_ahead = before.rotation.cluster == rotation.cluster && before.rotation.serial > rotation.serial;
        let rotation = if is_ahead { &before.rotation } else { rotation };
        let mut after = Keyring { rotation: rotation.clone(), keys: BTreeMap::new(), ..before.clone() };
        let mut lacking = Vec::new();
        for (kind, slot) in &rotation.slots {
            let own = signer(dir, *kind);
            let is_flag = *kind == Kind::Tokens && flag.is_some_and(|key| slot.knows(key));
            if !is_flag && own.as_ref().is_some_and(|own| !slot.knows(own)) {
                continue;
            }
            let own = own.and_then(|own| first_id(&own));
            for public in slot.trusted() {
                let (id, signs) = (first_id(public).unwrap_or_default(), slot.signer() == Some(public));
                if signs && own.as_ref() == Some(&id) {
                    continue;
                }
                match before.private_key(dir, public, more) {
                    Some(key) if signs => after.replace_files(dir, *kind, public, key),
                    Some(key) => drop(after.keys.insert(id, key)),
                    // Only an abort needs the old one.
                    None if signs || slot.phase == Phase::Trust => lacking.push(id),
                    None => {}
                }
            }
        }
        if after != before {
            after.save(dir)?;
            #[cfg(test)]
            super::simulation::may_crash(dir)?;
            after.write_files(dir)?;
        }
        Ok(lacking)
    }

    fn replace_files(&mut self, dir: &Path, kind: Kind, public: &str, private: String) {
        let files = kind.files().map(str::to_owned);
        if kind == Kind::Tokens && self.first_token_key.is_none() {
            self.first_token_key = read(&dir.join(&files[1])).ok();
        }
        self.unwritten.extend(files.into_iter().zip([public.to_owned(), private]));
    }

    /// The content of a file, followed by the other keys that are trusted beside it.
    pub fn bundle(&self, kind: Kind, file: &str) -> String {
        let own: Vec<_> = key_ids(file).collect();
        let others = self.slot_of(kind, file).into_iter().flat_map(Slot::trusted);
        let others = others.filter(|other| first_id(other).is_some_and(|id| !own.contains(&id)));
        others.fold(file.to_owned(), |all, other| format!("{}\n{other}", all.trim_end()))
    }

    /// What a member trusts on connections to peers. `file` is the content of `peer-ca.crt`.
    pub fn peer_trust(&self, file: &str) -> String {
        let Some(slot) = self.slot_of(Kind::PeerCa, file) else { return file.to_owned() };
        let pins = self.rotation.pins.iter().flat_map(|(name, keys)| keys.iter().map(|key| pin_line(name, key)));
        let authorities = slot.trusted().map(|text| format!("{}\n", text.trim_end()));
        authorities.chain(pins).chain([generation_line(self.rotation.serial)]).collect()
    }
}
