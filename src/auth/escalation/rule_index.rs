//! An inverted index of RBAC rules, which finds the rules that accept a verb, group, resource, name or URL without visiting
//! the others. Aggregated roles have thousands of rules.

use std::collections::{BTreeMap, HashMap};

use crate::rbac::Rule;

const BLOCK_BITS: usize = u64::BITS as usize;

/// A set of rule numbers, as a sparse bitmap. Its blocks are sorted and not empty.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleSet(Vec<Block>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Block {
    position: usize,
    bits: u64,
}

impl RuleSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the rules of this set that are in any of `others`. Adds the number of visited blocks to `steps`.
    pub fn intersect_any(&self, others: &[&RuleSet], steps: &mut usize) -> RuleSet {
        let mut blocks = Vec::new();
        for &other in others {
            let (smaller, larger) = if self.0.len() < other.0.len() { (self, other) } else { (other, self) };
            *steps += smaller.0.len();
            let common =
                smaller.0.iter().map(|block| Block { bits: block.bits & larger.bits_at(block.position), ..*block });
            blocks.extend(common.filter(|block| block.bits != 0));
        }
        blocks.sort_unstable();

        let mut result = RuleSet::default();
        blocks.into_iter().for_each(|block| result.append(block));
        result
    }

    fn bits_at(&self, position: usize) -> u64 {
        self.0.binary_search_by_key(&position, |block| block.position).map_or(0, |found| self.0[found].bits)
    }

    /// Adds a block whose position is not below any other.
    fn append(&mut self, block: Block) {
        match self.0.last_mut() {
            Some(last) if last.position == block.position => last.bits |= block.bits,
            Some(_) => self.0.push(block),
            // Most sets have one block, and `push` would allocate four.
            None => self.0 = vec![block],
        }
    }
}

/// A list in a rule.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    Verb,
    Group,
    Resource,
    Name,
    Url,
}

#[derive(Default)]
pub(crate) struct RuleIndex<'r> {
    pub all: RuleSet,
    /// The rules without `resourceNames`, which accept every name.
    pub unnamed: RuleSet,
    /// The rules that list each value, indexed by [`Field`].
    by_value: [HashMap<&'r str, RuleSet>; 5],
    /// The rules by the part of their URLs before a final `*`.
    by_url_prefix: BTreeMap<&'r str, RuleSet>,
}

impl<'r> RuleIndex<'r> {
    pub fn new(rules: &'r [Rule]) -> RuleIndex<'r> {
        let mut index = RuleIndex::default();
        for (number, rule) in rules.iter().enumerate() {
            let block = Block { position: number / BLOCK_BITS, bits: 1 << (number % BLOCK_BITS) };
            index.all.append(block);
            if rule.resource_names.is_empty() {
                index.unnamed.append(block);
            }
            for (field, values) in [
                (Field::Verb, &rule.verbs),
                (Field::Group, &rule.api_groups),
                (Field::Resource, &rule.resources),
                (Field::Name, &rule.resource_names),
                (Field::Url, &rule.non_resource_urls),
            ] {
                for value in values {
                    index.by_value[field as usize].entry(value.as_str()).or_default().append(block);
                }
            }
            for url in rule.non_resource_urls.iter().filter(|url| url.ends_with('*')) {
                index.by_url_prefix.entry(url.trim_end_matches('*')).or_default().append(block);
            }
        }
        index
    }

    /// Returns the `candidates` that accept a value, literally or by a wildcard. Adds the work to `steps`.
    pub fn accepting(&self, candidates: &RuleSet, field: Field, value: &str, steps: &mut usize) -> RuleSet {
        let by_value = &self.by_value[field as usize];
        let steps_per_lookup = 1 + value.len() / 64;
        *steps += steps_per_lookup;

        let mut sets = Vec::from_iter(by_value.get(value));
        match field {
            Field::Verb | Field::Group => sets.extend(by_value.get("*")),
            Field::Resource => {
                sets.extend(by_value.get("*"));
                if let Some((_, subresource)) = value.split_once('/') {
                    sets.extend(by_value.get(format!("*/{subresource}").as_str()));
                }
            }
            Field::Name => sets.push(&self.unnamed),
            Field::Url => {
                *steps += steps_per_lookup * self.by_url_prefix.len();
                let matching = self.by_url_prefix.iter().filter(|(prefix, _)| value.starts_with(**prefix));
                sets.extend(matching.map(|(_, rules)| rules));
            }
        }
        candidates.intersect_any(&sets, steps)
    }
}
