//! Encrypts the proposals in log entries that go to a witness, and decrypts those that come from one. Only the state has
//! the key. The position of an entry is authenticated with it, so a witness can neither invent a write nor move one.

use std::sync::{Arc, OnceLock};

use kontiki_storage::{Condition, Content, DATA_KEY_BYTES, DataKey, Encryption, Keyring, Store, Transaction, Write};
use rand::Rng;

use crate::model::types::{Batch, Entry, LogId, Payload};
use crate::runtime::host;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// The record with the key. It is created before the first witness is added, and never changes.
const KEY: &str = "_raft/witness-key";
const KEY_ID: u64 = 1;

/// Creates the key, unless there is one.
pub(crate) fn create_key() -> Transaction {
    let secret: [u8; DATA_KEY_BYTES] = host::rng().random();
    let write = Write::Put { key: KEY.into(), value: secret.to_vec().into(), revision_at: None, expires_at: None };
    Transaction { conditions: vec![Condition::Absent(KEY.into())], writes: vec![write] }
}

pub(crate) struct Cipher {
    store: Store,
    encryption: OnceLock<Encryption>,
}

impl Cipher {
    pub(super) fn new(store: Store) -> Cipher {
        Cipher { store, encryption: OnceLock::new() }
    }

    pub(super) fn encrypt(&self, entries: &mut [Entry]) -> Result<(), String> {
        self.replace(entries, |encryption, position, bytes| {
            encryption.seal(Content::Changes, position, bytes.to_vec()).map_err(|error| error.to_string())
        })
    }

    pub(crate) fn decrypt(&self, entries: &mut [Entry]) -> Result<(), String> {
        self.replace(entries, |encryption, position, bytes| {
            let opened = encryption.open(Content::Changes, position, bytes).map_err(|error| error.to_string())?;
            opened.ok_or_else(|| "it is not encrypted".into())
        })
    }

    fn replace(
        &self,
        entries: &mut [Entry],
        convert: impl Fn(&Encryption, &[u8], &[u8]) -> Result<Vec<u8>, String>,
    ) -> Result<(), String> {
        #[cfg(test)]
        if Host::has_bug(Bug::WitnessReadsEntries) {
            return Ok(());
        }
        for Entry { log_id, payload } in entries {
            if let Payload::Normal(batch) = payload {
                let bytes = convert(self.encryption()?, &position_of(log_id), batch.bytes());
                *batch = Batch::stored(bytes.map_err(|error| format!("entry {}: {error}", log_id.index))?.into());
            }
        }
        Ok(())
    }

    fn encryption(&self) -> Result<&Encryption, String> {
        if let Some(encryption) = self.encryption.get() {
            return Ok(encryption);
        }
        let view = self.store.view();
        let record = view.get(KEY).ok_or("this replica has not received the key for a witness's entries yet")?;
        let secret = record.value[..].try_into().map_err(|_| format!("the record {KEY} is not a key"))?;
        let key = DataKey::new(KEY_ID, secret, Vec::new()).map_err(|error| error.to_string())?;
        let keyring = Keyring { keys: [(KEY_ID, Arc::new(key))].into(), current: vec![KEY_ID], ..Keyring::default() };
        Ok(self.encryption.get_or_init(|| Encryption::new(keyring)))
    }
}

fn position_of(id: &LogId) -> Vec<u8> {
    [id.leader_id.term, id.leader_id.node_id, id.index].map(u64::to_be_bytes).concat()
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{Command, LogPosition, Options, Proposal};

    use super::*;
    use crate::model::types::log_id;

    #[test]
    fn entries_open_only_unchanged_and_at_their_position() {
        let at = |index| LogPosition { index, term: 1, node: 7 };
        let proposal =
            || Proposal { client: 0, sequence: 0, acknowledged: 0, command: Command::Transact(create_key()) };
        let entry = |index, bytes: &[u8]| {
            [Entry { log_id: log_id(at(index)), payload: Payload::Normal(Batch::stored(bytes.to_vec().into())) }]
        };
        let bytes = |[entry]: &[Entry; 1]| match &entry.payload {
            Payload::Normal(batch) => batch.bytes().to_vec(),
            other => panic!("{other:?}"),
        };
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [cipher, other] =
            dirs.each_ref().map(|dir| Cipher::new(Store::open(dir.path(), Options::default()).unwrap()));
        let mut entries = entry(5, b"password");
        assert!(cipher.encrypt(&mut entries).is_err_and(|error| error.contains("has not received the key")));
        for cipher in [&cipher, &other] {
            cipher.store.apply(at(1), [&proposal()]).unwrap();
        }

        cipher.encrypt(&mut entries).unwrap();
        let encrypted = bytes(&entries);
        assert!(!encrypted.windows(8).any(|window| window == b"password"));
        assert!(other.decrypt(&mut entry(5, &encrypted)).is_err(), "another cluster");
        assert!(cipher.decrypt(&mut entry(6, &encrypted)).is_err(), "another position");
        assert!(cipher.decrypt(&mut entry(5, b"password")).is_err(), "not encrypted");
        for end in 0..encrypted.len() {
            assert!(cipher.decrypt(&mut entry(5, &encrypted[..end])).is_err(), "{end}");
        }
        cipher.decrypt(&mut entries).unwrap();
        assert_eq!(bytes(&entries), b"password");
    }
}
