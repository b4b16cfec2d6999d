//! The text of `kontiki rotate`: the keys, the checklist and the next step.

use std::collections::BTreeSet;

use kontiki_auth::holders::records::DELETED_NODES;
use kontiki_console::table;
use kontiki_console::terminal::inline;
use kontiki_operations::keys::checklist::{Command, Item, State};
use kontiki_operations::keys::rotation::{Shown, ShownKey, ShownMember};
use kontiki_pki::rotation::Phase;

/// The maximum length of each list in the text output.
const MAX_LINES: usize = 50;
/// With more done and dismissed items than this, they are only counted.
const MAX_CLOSED_ITEMS: usize = 15;
/// The number of items that `kontiki status` names.
const MAX_STATUS_ITEMS: usize = 10;

pub(super) fn describe(status: &Shown) -> String {
    let mut text = keys(&status.keys, &deleted_nodes(status));
    for ShownMember { name, problem, .. } in status.members.iter().filter(|member| !member.is_current) {
        let reason = problem.as_deref().unwrap_or("it catches up when it runs. If it is gone for good, remove it");
        text += &format!("\n{name} has not followed the rotation: {}\n", inline(reason));
    }

    let Some(items) = &status.checklist else { return text + &without_checklist(status) };
    text += &checklist(items, status.next.as_ref());
    match &status.next {
        Some(next) => {
            let commands = commands(next, "  ");
            let check = if commands.is_empty() { " Then check again with `kontiki rotate status`." } else { "" };
            text + &format!("\nNext step ({}): {}{check}\n{commands}", inline(&next.name), inline(&next.summary))
        }
        None => text + "\nNothing is left to do.\n",
    }
}

/// Concatenates the first entries of a list, and counts the rest.
pub(super) fn shortened(entries: impl IntoIterator<Item = String>) -> String {
    let mut entries = entries.into_iter();
    let text: String = entries.by_ref().take(MAX_LINES).collect();
    match entries.count() {
        0 => text,
        more => format!("{text}  and {more} more: see `kontiki rotate status -o json`\n"),
    }
}

/// One line of a list.
pub(super) fn entry(name: &str, text: &str) -> String {
    format!("  {}: {}\n", inline(name), inline(text))
}

/// The holders that the waiver [`DELETED_NODES`] covers.
pub(super) fn deleted_nodes(status: &Shown) -> BTreeSet<&String> {
    status.checklist.iter().flatten().filter(|item| item.name == DELETED_NODES).flat_map(|item| &item.holders).collect()
}

fn keys(keys: &[ShownKey], deleted_nodes: &BTreeSet<&String>) -> String {
    if keys.is_empty() {
        return "No CA or service account signing key has been rotated.\n".to_owned();
    }
    let row = |key: &ShownKey| {
        let (old, new) = if key.is_aborted { ("new", "old") } else { ("old", "new") };
        let phase = match key.phase {
            Phase::Trust => "trusts both, issues from the old key".to_owned(),
            Phase::Issue => format!("trusts both, issues from the {new} key"),
            Phase::Done => format!("has dropped the {old} key"),
        };
        [key.name.to_string(), phase, if key.is_cross_signed { "yes" } else { "" }.to_owned()]
    };
    let mut text = table(["KEY", "PHASE", "CROSS-SIGNED"], keys.iter().map(row));
    for ShownKey { name, waits_for, .. } in keys.iter().filter(|key| !key.waits_for.is_empty()) {
        text += &format!("\nThe rotation of {name} waits for:\n");
        let (deleted, others): (Vec<_>, Vec<_>) =
            waits_for.iter().partition(|(holder, _)| deleted_nodes.contains(holder));
        if !deleted.is_empty() {
            text += &entry(DELETED_NODES, &format!("{} with a valid old certificate", deleted.len()));
        }
        text += &shortened(others.into_iter().map(|(holder, reason)| entry(holder, reason)));
    }
    text
}

fn label(state: State) -> &'static str {
    match state {
        State::Done => "[done]",
        State::Pending => "[pending]",
        State::Unverifiable => "[not verifiable]",
        State::Dismissed => "[dismissed]",
    }
}

fn commands(item: &Item, indent: &str) -> String {
    item.commands
        .iter()
        .map(|Command { machine, run }| format!("{indent}{}$ {}\n", inline(machine), inline(run)))
        .collect()
}

fn checklist(items: &[Item], next: Option<&Item>) -> String {
    if items.is_empty() {
        return String::new();
    }
    let describe = |item: &Item| {
        let heading = format!("  {:<17} {}", label(item.state), inline(&item.name));
        match item.state {
            State::Dismissed => format!("{heading}\n"),
            _ if Some(item) == next => format!("{heading}: the next step, see below\n"),
            _ => format!("{heading}: {}\n{}", inline(&item.summary), commands(item, &" ".repeat(22))),
        }
    };
    let (open, closed): (Vec<_>, Vec<_>) = items.iter().partition(|item| item.is_open());
    let closed = match closed.len() {
        ..=MAX_CLOSED_ITEMS => closed.into_iter().map(describe).collect(),
        count => format!("  {count} items are done or dismissed.\n"),
    };
    format!("\nChecklist:\n{closed}{}", shortened(open.into_iter().map(describe)))
}

/// The fixed instructions of a replica whose release has no checklist, and the next step as far as the phases tell.
fn without_checklist(status: &Shown) -> String {
    let mut text = String::new();
    if !status.steps.is_empty() {
        text += "\nThis replica's release has no live checklist. Do these steps, unless you already have:\n";
        text.extend(status.steps.iter().map(|step| format!("- {step}\n")));
        text += "- Restart the controller manager after sa.key has changed, and refresh your off-site copy of pki.\n";
    }
    let next = if status.keys.iter().any(|key| key.phase != Phase::Done) && !status.is_emergency {
        "Next step: do what is listed above, then run `kontiki rotate finish`."
    } else if !status.steps.is_empty() {
        "Next step: do what is listed above."
    } else if status.keys.iter().any(|key| key.is_cross_signed) {
        "Next step: once all nodes, pods and other clients have the new CA, run `kontiki rotate end-cross-signing`."
    } else {
        "Nothing is left to do."
    };
    format!("{text}\n{next}\n")
}

/// The paragraph of `kontiki status` about the open items. `None` stands for a checklist that wasn't computed in time.
pub(crate) fn reminder(open: Option<&[Item]>) -> String {
    match open {
        None => "\nThe key rotation checklist was not checked in time. See `kontiki rotate status`.\n".to_owned(),
        Some([]) => String::new(),
        Some(open) => {
            let line = |item: &Item| format!("  {:<17} {}\n", label(item.state), inline(&item.name));
            let lines: String = open.iter().take(MAX_STATUS_ITEMS).map(line).collect();
            format!("\nOpen items of the key rotation: {}. See `kontiki rotate status`.\n{lines}", open.len())
        }
    }
}
