//! Says whom a step cuts off, before the step is taken. Only an operator at a terminal is asked to confirm, so scripts keep working.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};

use kontiki_auth::holders::records::DELETED_NODES;
use kontiki_console::terminal::{confirm, inline};
use kontiki_operations::keys::checklist::{Cutoff, Item};
use kontiki_operations::keys::rotation::Shown;
use kontiki_pki::rotation::{Phase, Rotation};

use super::CutoffFlags;
use super::output::{deleted_nodes, entry, shortened};

fn items_before(status: &Shown, step: Cutoff) -> impl Iterator<Item = &Item> {
    status.checklist.iter().flatten().filter(move |item| item.needed_before == Some(step))
}

/// An abort swaps the roles of the two keys.
fn explain_abort(status: &Shown) {
    for key in status.keys.iter().filter(|key| key.is_aborted && (key.phase != Phase::Done || key.is_cross_signed)) {
        eprintln!(
            "note: the rotation of {} was aborted. The original key stays, and \"old\" means its abandoned replacement.",
            key.name.name()
        );
    }
}

fn ask(flags: &CutoffFlags, question: &str) -> anyhow::Result<()> {
    let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
    if is_interactive && !flags.yes { confirm(question) } else { Ok(()) }
}

/// Names the waived holders, and the open items that `finish` doesn't wait for.
pub(super) fn review_finish(status: &Shown, flags: &CutoffFlags) -> anyhow::Result<()> {
    let awaited = BTreeMap::from_iter(status.keys.iter().flat_map(|key| &key.waits_for));
    let mut waivers = Rotation { waived: flags.waivers.waive.iter().cloned().collect(), ..Rotation::default() };
    if waivers.is_waived(DELETED_NODES) {
        waivers.waived.extend(deleted_nodes(status).into_iter().cloned());
    }
    let mut affected = Vec::new();
    for (holder, reason) in awaited.iter().filter(|(holder, _)| waivers.is_waived(holder)) {
        let pods = if holder.starts_with("node/") { ". The waiver also covers its pods" } else { "" };
        affected.push(entry(holder, &format!("{reason}{pods}")));
    }

    if status.keys.iter().any(|key| key.phase == Phase::Issue) {
        for item in items_before(status, Cutoff::Finish) {
            if item.holders.iter().any(|holder| awaited.contains_key(holder)) {
                continue;
            }
            if item.is_open() {
                affected.push(entry(&item.name, &item.summary));
            } else {
                affected.extend(item.holders.iter().map(|holder| entry(holder, "was waived earlier")));
            }
        }
    }
    if affected.is_empty() {
        return Ok(());
    }
    explain_abort(status);
    eprintln!(
        "warning: dropping the old keys may cut off these clients, and can't be undone:\n{}",
        shortened(affected)
    );
    ask(flags, "Continue?")
}

/// Points out waivers that match no holder, which may be typos.
pub(super) fn note_unused_waivers(status: &Shown, waivers: &[String]) {
    for name in waivers {
        let mut holders = status.keys.iter().flat_map(|key| key.waits_for.keys());
        let covers_nodes = name == DELETED_NODES && !deleted_nodes(status).is_empty();
        if !covers_nodes && !holders.any(|holder| holder == name || holder.starts_with(&format!("{name}@"))) {
            eprintln!("note: nothing waits for {} now", inline(name));
        }
    }
}

/// Names the clients that may trust only the old CA.
pub(super) fn review_end_of_cross_signing(status: &Shown, flags: &CutoffFlags) -> anyhow::Result<()> {
    let cross_signed = Vec::from_iter(status.keys.iter().filter(|key| key.is_cross_signed));
    if cross_signed.is_empty() || cross_signed.iter().any(|key| key.phase != Phase::Done) {
        // The server does nothing, or rejects the step.
        return Ok(());
    }
    explain_abort(status);
    eprintln!("warning: this cuts off every node, pod and other client that trusts only the old CA.");
    let open = status.checklist.iter().flatten().filter(|item| item.is_open() && item.needed_before.is_some());
    let open = shortened(open.map(|item| entry(&item.name, &item.summary)));
    if !open.is_empty() {
        eprint!("These checklist items are still open:\n{open}");
    }
    if status.checklist.is_some() {
        eprintln!("`kontiki rotate resume-cross-signing` reverses this step until the old CA expires.\n");
    } else {
        eprintln!("With this replica's Kontiki version, the step can't be reversed.\n");
    }
    ask(flags, "End cross-signing?")
}
