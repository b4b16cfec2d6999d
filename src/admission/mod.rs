//! Admission: plugins modify or reject objects before they are written.
//!
//! Plugins see the object in its stored version, and the snapshot of the store that the write is based on. They can add
//! preconditions and further writes to the transaction that writes the object. `chain` lists the plugins.

mod certificates;
mod chain;
mod conditions;
pub mod config;
mod configuration;
mod escalation;
mod events;
mod expressions;
mod limits;
mod matching;
mod metrics;
mod namespaces;
mod network;
mod node_certificates;
mod node_restriction;
mod nodes;
mod owners;
mod placement;
mod pod_groups;
mod pod_security;
mod pods;
mod policies;
mod priority;
mod quota;
mod resize;
mod storage;
mod subject;
mod webhooks;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use kontiki_api::error::ApiError;
use kontiki_api::features::Gate;
use kontiki_api::object::Fields;
use kontiki_storage::{Condition, Transaction, View};
use serde::Deserialize;
use serde_json::Value;

pub use chain::Plugins;

use crate::resources::Request;
use crate::resources::outside::{Decided, Undecided};
use kontiki_base::request::Verb;
use webhooks::Phase;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    /// A connection through a subresource such as `exec` or `proxy`. The object contains the connection options.
    Connect,
}

/// The operation to be admitted.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    pub operation: Operation,
    /// The existing object, for updates and deletions.
    pub old: Option<&'a Value>,
}

/// The state of a write while it passes through the plugins.
struct Admission<'a> {
    request: &'a Request,
    view: &'a View,
    operation: Operation,
    old: Option<&'a Value>,
    /// Preconditions and further writes for the transaction that writes the object.
    effects: Transaction,
    warnings: Vec<String>,
    reinvocation: Reinvocation,
    /// What a role or binding granted before policies and webhooks could change it.
    requested_grants: Option<escalation::Grants>,
    /// How long webhooks took to answer. The answers are known when the decision is made.
    called: Duration,
}

/// Mutating plugins run a second time if policies or webhooks have changed the object after them.
#[derive(Default)]
struct Reinvocation {
    is_second: bool,
    /// The object has changed, or a policy or webhook must run again.
    wanted: bool,
    policies: SecondPass,
    webhooks: SecondPass,
}

/// Selects the policies or webhooks that run again in the second pass, because the object has changed after them.
#[derive(Default)]
struct SecondPass {
    /// The object after the last of them.
    output: Option<Value>,
    /// Those that may be repeated (`reinvocationPolicy: IfNeeded`) and have seen all changes so far.
    done: HashSet<String>,
    due: HashSet<String>,
}

impl SecondPass {
    fn repeat_all(&mut self) {
        self.due.extend(self.done.drain());
    }
}

impl<'a> Admission<'a> {
    fn plugins(&self) -> &'a Plugins {
        &self.request.context.admission
    }

    fn is_on(&self, gate: Gate) -> bool {
        self.request.gates().is_on(gate)
    }

    /// Adds a precondition to the write's transaction.
    fn on(&mut self, condition: Condition) {
        self.effects.conditions.push(condition);
    }

    fn table(&self) -> &str {
        &self.request.resource.table
    }

    /// Whether the write is to an object of this table, and not to a subresource.
    fn is_whole(&self, table: &str) -> bool {
        self.table() == table && self.request.info.subresource.is_empty()
    }

    /// Returns the `Forbidden` error that all plugins use.
    fn forbidden(&self, object: &Value, why: impl std::fmt::Display) -> ApiError {
        let resource = &self.request.resource;
        ApiError::forbidden(&resource.group, &resource.plural, self.name(object), why)
    }

    /// The object's name in error messages. Its name may not have been generated yet. Like upstream, errors about the
    /// deletion of a collection don't name an object.
    fn name<'o>(&'o self, object: &'o Value) -> &'o str {
        let of_path = if self.request.info.verb == Verb::DeleteCollection { "" } else { self.request.name() };
        let texts = [of_path, object.text_at(&["metadata", "name"]), object.text_at(&["metadata", "generateName"])];
        texts.into_iter().find(|text| !text.is_empty()).unwrap_or("Unknown")
    }
}

/// A plugin: selects writes, and modifies or validates their objects. To request external calls, it returns
/// [`Undecided`].
struct Plugin<E = ApiError> {
    handles: fn(&Admission<'_>) -> bool,
    mutate: fn(&mut Admission<'_>, &mut Value) -> Result<(), E>,
    validate: fn(&mut Admission<'_>, &Value) -> Result<(), E>,
}

fn unchanged<E>(_: &mut Admission<'_>, _: &mut Value) -> Result<(), E> {
    Ok(())
}

fn admitted<E>(_: &mut Admission<'_>, _: &Value) -> Result<(), E> {
    Ok(())
}

/// The common interface of both kinds of plugins.
trait Step: Sync {
    fn handles(&self, admission: &Admission<'_>) -> bool;
    fn mutate(&self, admission: &mut Admission<'_>, object: &mut Value) -> Decided<()>;
    fn validate(&self, admission: &mut Admission<'_>, object: &Value) -> Decided<()>;
}

impl Step for Plugin {
    /// Built-in plugins ignore connections.
    fn handles(&self, admission: &Admission<'_>) -> bool {
        admission.operation != Operation::Connect && (self.handles)(admission)
    }

    /// Deletions have no object to modify.
    fn mutate(&self, admission: &mut Admission<'_>, object: &mut Value) -> Decided<()> {
        match admission.operation {
            Operation::Delete => Ok(()),
            _ => Ok((self.mutate)(admission, object)?),
        }
    }

    fn validate(&self, admission: &mut Admission<'_>, object: &Value) -> Decided<()> {
        Ok((self.validate)(admission, object)?)
    }
}

impl Step for Plugin<Undecided> {
    fn handles(&self, admission: &Admission<'_>) -> bool {
        (self.handles)(admission)
    }

    fn mutate(&self, admission: &mut Admission<'_>, object: &mut Value) -> Decided<()> {
        (self.mutate)(admission, object)
    }

    fn validate(&self, admission: &mut Admission<'_>, object: &Value) -> Decided<()> {
        (self.validate)(admission, object)
    }
}

/// The name of the newest object with one of these annotations set to `true`. Among objects created in the same second,
/// the first by name is chosen.
fn newest_marked(view: &View, prefix: &str, marks: &[&str]) -> Option<String> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        name: String,
        creation_timestamp: String,
        #[serde(default)]
        annotations: HashMap<String, String>,
    }
    let all = view.prefix(prefix).filter_map(|record| serde_json::from_slice::<Object>(&record.value).ok());
    let is_marked = |meta: &Metadata| marks.iter().any(|mark| meta.annotations.get(*mark).is_some_and(|v| v == "true"));
    let marked = all.map(|object| object.metadata).filter(is_marked);
    let newest =
        marked.min_by(|a, b| b.creation_timestamp.cmp(&a.creation_timestamp).then_with(|| a.name.cmp(&b.name)));
    newest.map(|meta| meta.name)
}

/// Runs the mutating plugins, which can modify or reject the object. Returns their additions to the write's
/// transaction.
pub fn mutate(request: &mut Request, view: &View, write: Write<'_>, object: &mut Value) -> Decided<Transaction> {
    let change = |admission: &mut Admission<'_>, object: &mut Value| {
        let enabled = admission.plugins().enabled();
        enabled.iter().try_for_each(|(timer, plugin)| match plugin.handles(admission) {
            true => timer.time(admission, Phase::Mutating, |admission| plugin.mutate(admission, object)),
            false => Ok(()),
        })
    };
    run(request, view, write, Phase::Mutating, |admission| {
        change(admission, object)?;
        if admission.reinvocation.wanted {
            admission.reinvocation.is_second = true;
            let told = admission.warnings.len();
            change(admission, object)?;
            // Warnings that occur in both passes are returned once.
            let again = admission.warnings.split_off(told);
            let new: Vec<String> = again.into_iter().filter(|text| !admission.warnings.contains(text)).collect();
            admission.warnings.extend(new);
        }
        Ok(())
    })
}

/// Runs the validating plugins, which can reject the object. Returns their additions to the write's transaction.
pub fn validate(request: &mut Request, view: &View, write: Write<'_>, object: &Value) -> Decided<Transaction> {
    run(request, view, write, Phase::Validating, |admission| {
        let enabled = admission.plugins().enabled();
        enabled.iter().try_for_each(|(timer, plugin)| match plugin.handles(admission) {
            true => timer.time(admission, Phase::Validating, |admission| plugin.validate(admission, object)),
            false => Ok(()),
        })
    })
}

fn run(
    request: &mut Request,
    view: &View,
    Write { operation, old }: Write<'_>,
    phase: Phase,
    pass: impl FnOnce(&mut Admission<'_>) -> Decided<()>,
) -> Decided<Transaction> {
    let mut admission = Admission {
        request,
        view,
        operation,
        old,
        effects: Transaction::default(),
        warnings: Vec::new(),
        reinvocation: Reinvocation::default(),
        requested_grants: None,
        called: Duration::ZERO,
    };
    let timer = &admission.plugins().timer;
    let verdict = timer.time(&mut admission, phase, pass);
    let Admission { effects, warnings, .. } = admission;
    request.warnings.extend(warnings);
    verdict.map(|()| effects)
}
