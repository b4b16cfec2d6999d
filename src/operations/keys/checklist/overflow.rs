//! Limits the length of the checklist. An item's *kind* is the first part of its name, such as `user`.
//!
//! An item beyond the limit is hidden and loses its text. It still holds back the next step, and can be dismissed.

use std::collections::BTreeMap;

use super::{Item, State};

#[derive(Default)]
struct Counts {
    open: usize,
    closed: usize,
}

pub(super) struct ShownItems {
    max_per_kind: usize,
    by_kind: BTreeMap<String, Counts>,
}

impl ShownItems {
    pub fn new(max_per_kind: usize) -> ShownItems {
        ShownItems { max_per_kind, by_kind: BTreeMap::new() }
    }

    /// Counts an item, and hides it if too many of its kind are shown.
    pub fn limit(&mut self, mut item: Item) -> Item {
        if !item.is_hidden
            && let Some((kind, _)) = item.name.split_once('/')
        {
            let counts = self.by_kind.entry(kind.to_owned()).or_default();
            let count = if item.is_open() { &mut counts.open } else { &mut counts.closed };
            *count += 1;
            if *count > self.max_per_kind {
                item = Item { is_hidden: true, summary: String::new(), commands: Vec::new(), ..item };
            }
        }
        item
    }

    /// One item for each kind of which open items are hidden.
    pub fn omitted(&self) -> impl Iterator<Item = Item> {
        self.by_kind.iter().filter(|(_, counts)| counts.open > self.max_per_kind).map(|(kind, counts)| {
            let count = counts.open - self.max_per_kind;
            let summary = format!("{count} more {kind} items appear as you complete the listed ones.");
            Item { name: format!("more/{kind}"), state: State::Pending, summary, ..Item::default() }
        })
    }
}
