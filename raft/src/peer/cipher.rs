//! Encrypts the proposals in log entries that go to a witness, and decrypts those that come from one. Only the state has
//! the key. The position of an entry is authenticated with it, so a witness can neither invent a write nor move one.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::{
    Command, Condition, Content, DATA_KEY_BYTES, DataKey, Encryption, Keyring, Store, Transaction, Write,
};
use parking_lot::Mutex;
use rand::Rng;

use crate::log::Log;
use crate::model::types::{Batch, Entry, LogId, Payload};
use crate::runtime::host;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// The record with the key. It is created before the first witness is added, and never changes.
const KEY: &str = "_raft/witness-key";
const KEY_ID: u64 = 1;
/// How much of the log is read at once.
const SEARCH_BYTES: usize = 1 << 20;

/// Creates the key, unless there is one.
pub(crate) fn create_key() -> Transaction {
    let secret: [u8; DATA_KEY_BYTES] = host::rng().random();
    let write = Write::Put { key: KEY.into(), value: secret.to_vec().into(), revision_at: None, expires_at: None };
    Transaction { conditions: vec![Condition::Absent(KEY.into())], writes: vec![write] }
}

pub(crate) struct Cipher {
    store: Store,
    log: Log,
    /// The key that was used last, and its cipher.
    last: Mutex<Option<(Bytes, Encryption)>>,
}

impl Cipher {
    pub(super) fn new(store: Store, log: Log) -> Cipher {
        Cipher { store, log, last: Mutex::default() }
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
        if !entries.iter().any(|entry| matches!(entry.payload, Payload::Normal(_))) {
            return Ok(());
        }
        let encryption = self.encryption()?;
        for Entry { log_id, payload } in entries {
            if let Payload::Normal(batch) = payload {
                let bytes = convert(&encryption, &position_of(log_id), batch.bytes());
                *batch = Batch::stored(bytes.map_err(|error| format!("entry {}: {error}", log_id.index))?.into());
            }
        }
        Ok(())
    }

    fn encryption(&self) -> Result<Encryption, String> {
        let secret = self.key().map_err(|error| error.to_string())?;
        let secret = secret.ok_or("this replica has not received the key for a witness's entries yet")?;
        let mut last = self.last.lock();
        if let Some((_, encryption)) = last.as_ref().filter(|(known, _)| *known == secret) {
            return Ok(encryption.clone());
        }
        let key = secret[..].try_into().map_err(|_| format!("the record {KEY} is not a key"))?;
        let key = DataKey::new(KEY_ID, key, Vec::new()).map_err(|error| error.to_string())?;
        let keyring = Keyring { keys: [(KEY_ID, Arc::new(key))].into(), current: vec![KEY_ID], ..Keyring::default() };
        Ok(last.insert((secret, Encryption::new(keyring))).1.clone())
    }

    /// After a restart, the key may be in the log only. The replica may need the witness to learn that it is committed.
    fn key(&self) -> io::Result<Option<Bytes>> {
        let mut next = self.store.applied().map_or(0, |applied| applied.index + 1);
        if let Some(record) = self.store.view().get(KEY) {
            return Ok(Some(record.value.clone()));
        }
        loop {
            let entries = self.log.read(next, u64::MAX, SEARCH_BYTES)?;
            let Some(last) = entries.last() else { return Ok(None) };
            next = last.log_id.index + 1;
            if let Some(key) = entries.iter().find_map(key_in) {
                return Ok(Some(key));
            }
        }
    }
}

fn key_in(entry: &Entry) -> Option<Bytes> {
    let Payload::Normal(batch) = &entry.payload else { return None };
    batch.proposals().ok()?.iter().find_map(|proposal| match &proposal.command {
        Command::Transact(Transaction { writes, .. }) => match writes.first()? {
            Write::Put { key, value, .. } if key.as_str() == KEY => Some(value.clone()),
            _ => None,
        },
        _ => None,
    })
}

fn position_of(id: &LogId) -> Vec<u8> {
    [id.leader_id.term, id.leader_id.node_id, id.index].map(u64::to_be_bytes).concat()
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{LogPosition, Options, Proposal};
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::model::types::log_id;
    use crate::runtime::metrics::Metrics;

    #[tokio::test]
    async fn entries_open_only_unchanged_and_at_their_position() {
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
        let [mut cipher, other] = dirs.each_ref().map(|dir| {
            let log = Log::open(dir.path(), 1 << 20, Encryption::default(), Metrics::new().unwrap()).unwrap();
            Cipher::new(Store::open(&dir.path().join("state"), Options::default()).unwrap(), log)
        });
        let mut entries = entry(5, b"password");
        assert!(cipher.encrypt(&mut entries).is_err_and(|error| error.contains("has not received the key")));
        other.store.apply(at(0), [&proposal()]).unwrap();
        // The first key counts, also before it is applied.
        let proposals = vec![proposal(), proposal()];
        let logged = entry(0, Batch::new(proposals.clone(), None).unwrap().bytes());
        cipher.log.append(logged, IOFlushed::noop()).await.unwrap();
        cipher.encrypt(&mut entries).unwrap();
        cipher.store.apply(at(0), &proposals).unwrap();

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
