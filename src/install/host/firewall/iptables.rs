//! Parses the output of `iptables-save`.

use std::collections::BTreeMap;

use super::rules::{Action, BaseChain, Condition, Field, Hook, Pattern, Rule, Table, Tool};
use crate::host::facts::network::parse_network;

/// Targets after which a packet continues with the next rule.
const PASSIVE_TARGETS: [&str; 7] = ["LOG", "NFLOG", "MARK", "CONNMARK", "TCPMSS", "CHECKSUM", "TRACE"];
/// Match modules that test nothing but their options.
const KNOWN_MODULES: [&str; 6] = ["tcp", "multiport", "conntrack", "state", "addrtype", "comment"];

/// `program` is the variant of iptables that edits these tables.
pub fn parse(program: &'static str, text: &str) -> Vec<Table> {
    let mut tables: Vec<Table> = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('*') {
            tables.push(Table {
                tool: Tool::Iptables(program),
                name: name.into(),
                base_chains: Vec::new(),
                chains: BTreeMap::new(),
            });
        }
        let Some(table) = tables.last_mut().filter(|table| table.name != "nat") else { continue };

        if let Some((name, policy)) = line.strip_prefix(':').and_then(|rest| rest.split_once(' ')) {
            add_chain(table, name, policy.starts_with("DROP"));
        } else if let Some((chain, rule)) = line.strip_prefix("-A ").and_then(|rest| rest.split_once(' ')) {
            table.chains.entry(chain.into()).or_default().extend(parse_rule(rule));
        }
    }
    tables
}

fn add_chain(table: &mut Table, name: &str, drops_by_default: bool) {
    table.chains.entry(name.into()).or_default();
    let hook = match name {
        "INPUT" => Hook::Input,
        "FORWARD" => Hook::Forward,
        _ => return,
    };
    table.base_chains.push(BaseChain { name: name.into(), hook, drops_by_default });
}

/// Returns `None` for a rule that doesn't affect a packet's path.
fn parse_rule(text: &str) -> Option<Rule> {
    let mut conditions = Vec::new();
    let Some(words) = shlex::split(text) else { return Some(Rule { conditions, action: Action::Unknown }) };
    let mut words = words.iter().map(String::as_str).peekable();

    loop {
        let is_negated = words.next_if_eq(&"!").is_some();
        match words.next()? {
            "-j" => return Some(Rule { conditions, action: parse_target(words.next()?)? }),
            "-g" => return Some(Rule { conditions, action: Action::Goto(words.next()?.into()) }),
            "-m" if words.next().is_some_and(|module| KNOWN_MODULES.contains(&module)) => {}
            "--comment" => _ = words.next(),
            option => conditions.push(match field_of(option) {
                Some(field) => {
                    let patterns = words.next()?.split(',').map(|value| parse_pattern(field, value)).collect();
                    Condition::Match { field, patterns, is_negated }
                }
                None => Condition::Unknown,
            }),
        }
    }
}

fn parse_target(target: &str) -> Option<Action> {
    match target {
        "ACCEPT" => Some(Action::Accept),
        "DROP" | "REJECT" => Some(Action::Drop),
        "RETURN" => Some(Action::Return),
        _ if PASSIVE_TARGETS.contains(&target) => None,
        // If there is no such chain, the target is an extension, and the trace assumes nothing about it.
        _ => Some(Action::Jump(target.into())),
    }
}

fn field_of(option: &str) -> Option<Field> {
    Some(match option {
        "-p" => Field::Protocol,
        "-s" => Field::Source,
        "-d" => Field::Destination,
        "-i" => Field::InInterface,
        "-o" => Field::OutInterface,
        "--dport" | "--dports" => Field::DestinationPort,
        "--dst-type" => Field::DestinationType,
        "--ctstate" | "--state" => Field::State,
        _ => return None,
    })
}

fn parse_pattern(field: Field, value: &str) -> Pattern {
    match field {
        Field::Source | Field::Destination => Pattern::network(parse_network(value)),
        Field::InInterface | Field::OutInterface => Pattern::name(value, '+'),
        Field::DestinationPort => {
            let (first, last) = value.split_once(':').unwrap_or((value, value));
            match (first.parse(), last.parse()) {
                (Ok(first), Ok(last)) => Pattern::Range(first..=last),
                _ => Pattern::Unknown,
            }
        }
        _ => Pattern::Word(value.to_lowercase()),
    }
}
