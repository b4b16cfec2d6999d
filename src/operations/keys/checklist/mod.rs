//! The operator's checklist for a key rotation, computed from the cluster's state on every request.
//!
//! - `facts` observes the cluster, and `installation` each replica's machine.
//! - `items` is a pure function from those facts to the checklist. `commands` writes its shell commands.
//! - `dismissals` stores the items that the operator has dismissed, and `overflow` limits the number of items shown.
//!
//! The checklist only advises. `holders` decides whether `finish` drops a key, so a dismissal never cuts off a client.

mod commands;
pub(crate) mod dismissals;
mod facts;
pub mod installation;
mod items;
mod overflow;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_api::error::{ApiError, Result};
use kontiki_pki::inventory::Kind;
use kontiki_pki::rotation::Rotation;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

pub use self::dismissals::outdated_dismissals;
use self::facts::Facts;
use super::holders::{self, Remaining};
use super::{ANSWER_TIMEOUT, WRITE_TIMEOUT, conflict, current, stolen};
use crate::Server;

/// How long to wait for a replica whose answer only improves the advice.
const ADVICE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long `kontiki status` waits for the checklist, which reads all pods and Secrets.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    Done,
    Pending,
    Dismissed,
    /// The server can't tell whether the item is done. Also stands for states that only a later release knows.
    #[default]
    #[serde(other)]
    Unverifiable,
}

/// A rotation step that can cut off clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cutoff {
    Finish,
    EndCrossSigning,
    /// A step that only a later release knows.
    #[serde(other)]
    Other,
}

/// One line for a root shell.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The member or node on which to run the line.
    pub machine: String,
    pub run: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Item {
    /// Unique in the checklist. The argument of `kontiki rotate dismiss`.
    pub name: String,
    pub state: State,
    /// The member, node or address that the item is about. Empty for the whole cluster.
    pub machine: String,
    pub summary: String,
    /// A pending item without commands normally completes by itself.
    pub commands: Vec<Command>,
    /// The step that breaks something unless this item is done first.
    pub needed_before: Option<Cutoff>,
    /// The holders of old keys that the item moves to the new keys.
    pub holders: Vec<String>,
    /// The keys that the item is about. A dismissal lasts until one of them changes.
    #[serde(skip)]
    keys: Vec<Kind>,
    /// The item is hidden, because it can't be done yet or the checklist is too long. It can be dismissed in advance.
    #[serde(skip)]
    is_hidden: bool,
}

impl Item {
    /// Whether the item is neither done nor dismissed.
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Pending | State::Unverifiable)
    }

    /// The item as an entry of `steps`, which clients without checklist support print.
    pub(super) fn to_step(&self) -> String {
        let commands = self.commands.iter().filter(|command| !command.run.starts_with(commands::DISMISS));
        let lines: String = commands.map(|Command { machine, run }| format!("\n    {machine}$ {run}")).collect();
        format!("{}: {}{lines}", self.name, self.summary)
    }
}

#[derive(Default)]
pub(super) struct Checklist {
    /// The most urgent item comes first.
    items: Vec<Item>,
    can_dismiss: bool,
    /// For each key in the `Issue` phase, the holders that still need the old key.
    pub(super) remaining: BTreeMap<Kind, Remaining>,
}

impl Checklist {
    fn of(facts: Facts) -> Checklist {
        Checklist { items: items::list(&facts), can_dismiss: facts.can_dismiss, remaining: facts.remaining }
    }

    pub(super) fn visible(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(|item| !item.is_hidden)
    }

    /// The single next step. While items can't be dismissed, unverifiable ones come last, or the operator would never get past them.
    pub(super) fn next(&self) -> Option<&Item> {
        let open = || self.visible().filter(|item| item.is_open());
        open().find(|item| self.can_dismiss || item.state == State::Pending).or_else(|| open().next())
    }
}

fn may_have_items(server: &Server, rotation: &Rotation) -> bool {
    rotation.serial > 0 || stolen::is_any_trusted(server, &server.context.replica.store().view())
}

/// Rejects a planned rotation of stolen keys, which would end their finding although the thief's tokens still work.
pub(super) fn check_no_emergency_is_due(server: &Server, rotation: &Rotation) -> Result<()> {
    let view = server.context.replica.store().view();
    let is_dismissed = dismissals::read(&view, rotation).get(items::EMERGENCY) == Some(&true);
    if is_dismissed || !stolen::is_any_trusted(server, &view) {
        return Ok(());
    }
    Err(conflict(format!(
        "the cluster was restored with stolen keys, and a planned rotation leaves the thief's tokens valid. Run `kontiki rotate \
         emergency`. If nothing was stolen, first run `{} {}`",
        commands::DISMISS,
        items::EMERGENCY
    )))
}

/// Computes the checklist from up-to-date state. Needs a quorum.
pub(super) async fn build(server: &Arc<Server>, rotation: &Rotation) -> Result<Checklist> {
    if !may_have_items(server, rotation) {
        return Ok(Checklist::default());
    }
    let has_holders = holders::issuing_slots(rotation).next().is_some();
    let answers = holders::ask_replicas(server, if has_holders { ANSWER_TIMEOUT } else { ADVICE_TIMEOUT }).await;
    let view = kontiki_store::fresh_view(&server.context.replica, Instant::now() + WRITE_TIMEOUT).await?;

    let server = server.clone();
    let rotation = rotation.clone();
    let compute = move || Checklist::of(Facts::observe(&server, &view, rotation, &answers));
    spawn_blocking(compute).await.map_err(ApiError::internal)
}

/// The open items for `kontiki status`, from this replica's state. `None` if they can't be computed in time.
pub(crate) async fn open_items(server: &Arc<Server>) -> Option<Vec<Item>> {
    let store = server.context.replica.store();
    let Some(rotation) = current(server, &store.view()).filter(|rotation| may_have_items(server, rotation)) else {
        return Some(Vec::new());
    };
    let compute = async {
        // The blocking task owns the lock, so that scans don't pile up after timeouts.
        let scanning = server.keys.status_scan.clone().lock_owned().await;
        let answers = holders::ask_replicas(server, ADVICE_TIMEOUT).await;
        let view = store.view();
        let server = server.clone();
        let scan = move || {
            let _scanning = scanning;
            let checklist = Checklist::of(Facts::observe(&server, &view, rotation, &answers));
            checklist.visible().filter(|item| item.is_open()).cloned().collect()
        };
        spawn_blocking(scan).await.ok()
    };
    timeout(STATUS_TIMEOUT, compute).await.ok()?
}
