//! Compiled policies and bindings, cached until one of their tables changes.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kontiki_api::cel::{self, Output, Program, Scope};
use kontiki_api::discovery::{Registry, Resource, split};
use kontiki_api::object::Fields;
use kontiki_api::selector::LabelSelector;
use kontiki_storage::{Record, Revision, View};
use serde_json::Value;

use crate::admission::conditions::Conditions;
use crate::admission::matching::Criteria;

/// The rules of one kind of policy.
pub trait Rules: Sized + Send + Sync + 'static {
    const POLICIES: &'static str;
    const BINDINGS: &'static str;

    /// `scope` includes the variables that the policy defines.
    fn compile(spec: &Value, scope: &Scope) -> Self;

    /// The variables that expressions of this kind of policy may use.
    fn scope(params: bool, composed: bool) -> Scope;
}

pub struct Policy<R> {
    pub name: String,
    /// `failurePolicy: Fail`: the write is rejected if the policy can't be evaluated.
    pub fail: bool,
    pub criteria: Criteria,
    pub param_kind: Option<ParamKind>,
    pub variables: Vec<(String, Program)>,
    pub conditions: Conditions,
    pub rules: R,
    modified: Revision,
}

pub struct Binding {
    pub name: String,
    policy: String,
    /// `None` matches all writes that the policy matches.
    pub criteria: Option<Criteria>,
    pub param_ref: Option<ParamRef>,
    pub deny: bool,
    pub warn: bool,
    pub audit: bool,
    /// `validationActions`.
    pub actions: Value,
    modified: Revision,
}

/// A policy with its bindings. Without bindings, it has no effect.
pub struct Hook<R> {
    pub policy: Arc<Policy<R>>,
    pub bindings: Vec<Arc<Binding>>,
}

/// `spec.paramKind`.
#[derive(Debug, PartialEq)]
pub struct ParamKind {
    pub api_version: String,
    pub kind: String,
}

impl ParamKind {
    pub fn of(policy: &Value) -> Option<ParamKind> {
        let kind = policy.at(&["spec", "paramKind"])?;
        let text = |field| kind.text_at(&[field]).to_owned();
        Some(ParamKind { api_version: text("apiVersion"), kind: text("kind") })
    }

    /// Looks up the resource of the parameters.
    pub fn resource(&self, registry: &Registry) -> Result<Arc<Resource>, String> {
        let (group, version) = split(&self.api_version);
        registry.find_kind(group, version, &self.kind).cloned().ok_or_else(|| {
            format!("failed to find resource referenced by paramKind: '{group}/{version}, Kind={}'", self.kind)
        })
    }
}

/// `spec.paramRef`.
pub struct ParamRef {
    pub name: String,
    pub namespace: String,
    pub selector: LabelSelector,
    /// `parameterNotFoundAction: Deny`.
    pub required: bool,
}

/// The active policies of one kind.
pub struct Policies<R>(ArcSwap<Compiled<R>>);

struct Compiled<R> {
    /// The revisions of the last changes to the tables of policies and bindings.
    at: [Revision; 2],
    /// Ordered by name.
    hooks: Arc<[Hook<R>]>,
}

impl<R> Default for Policies<R> {
    fn default() -> Policies<R> {
        Policies(ArcSwap::from_pointee(Compiled { at: [0, 0], hooks: Arc::new([]) }))
    }
}

impl<R: Rules> Policies<R> {
    /// Returns the policies that are active in this snapshot.
    pub fn of(&self, view: &View) -> Arc<[Hook<R>]> {
        let at = [view.changed(R::POLICIES), view.changed(R::BINDINGS)];
        let known = self.0.load();
        if known.at == at {
            return known.hooks.clone();
        }
        let hooks = compile(view, &known.hooks);
        // A request that is based on an older snapshot doesn't replace the newer cache entry.
        if at[0].max(at[1]) > known.at[0].max(known.at[1]) {
            self.0.store(Arc::new(Compiled { at, hooks: hooks.clone() }));
        }
        hooks
    }
}

/// Compiles the policies and bindings that have changed since `known`.
fn compile<R: Rules>(view: &View, known: &[Hook<R>]) -> Arc<[Hook<R>]> {
    let old: HashMap<&str, &Hook<R>> = known.iter().map(|hook| (&*hook.policy.name, hook)).collect();
    let old_bindings: HashMap<&str, &Arc<Binding>> =
        known.iter().flat_map(|hook| &hook.bindings).map(|binding| (&*binding.name, binding)).collect();
    let mut by_policy: HashMap<String, Vec<Arc<Binding>>> = HashMap::new();
    for record in view.prefix(&format!("{}/", R::BINDINGS)) {
        let same = old_bindings.get(name_of(record)).filter(|binding| binding.modified == record.modified);
        let Some(binding) = same.map(|binding| (*binding).clone()).or_else(|| Binding::read(record).map(Arc::new))
        else {
            continue;
        };
        by_policy.entry(binding.policy.clone()).or_default().push(binding);
    }
    let hooks = view.prefix(&format!("{}/", R::POLICIES)).filter_map(|record| {
        let bindings = by_policy.remove(name_of(record))?;
        let same = old.get(name_of(record)).filter(|hook| hook.policy.modified == record.modified);
        let policy = same.map(|hook| hook.policy.clone()).or_else(|| Policy::read(record).map(Arc::new))?;
        Some(Hook { policy, bindings })
    });
    hooks.collect()
}

fn name_of(record: &Record) -> &str {
    record.key.as_str().rsplit('/').next().unwrap_or_default()
}

fn read(record: &Record) -> Option<Value> {
    // Objects that can't be decoded are counted and logged. They have no effect.
    kontiki_store::decode_stored(record).ok()
}

impl<R: Rules> Policy<R> {
    fn read(record: &Record) -> Option<Policy<R>> {
        let object = read(record)?;
        let spec = object.at(&["spec"])?;
        let param_kind = ParamKind::of(&object);
        let composed = spec.list_at(&["variables"]);
        let mut scope = R::scope(param_kind.is_some(), !composed.is_empty());
        let mut variables = Vec::with_capacity(composed.len());
        for variable in composed {
            let name = variable.text_at(&["name"]);
            // A variable that doesn't compile isn't declared, so expressions that use it don't compile either.
            if let Ok(program) = cel::compile(variable.text_at(&["expression"]), &scope, Output::Any) {
                scope.declare(name, program.of().clone());
                variables.push((name.to_owned(), program));
            }
        }
        Some(Policy {
            name: name_of(record).to_owned(),
            fail: spec.text_at(&["failurePolicy"]) != "Ignore",
            criteria: Criteria::of_policy(spec.at(&["matchConstraints"]).unwrap_or(&Value::Null)),
            conditions: Conditions::compile(spec, &scope),
            rules: R::compile(spec, &scope),
            param_kind,
            variables,
            modified: record.modified,
        })
    }
}

impl Binding {
    fn read(record: &Record) -> Option<Binding> {
        let object = read(record)?;
        let spec = object.at(&["spec"])?;
        let has = |action: &str| spec.list_at(&["validationActions"]).iter().any(|known| known == action);
        let param_ref = spec.at(&["paramRef"]).map(|reference| ParamRef {
            name: reference.text_at(&["name"]).to_owned(),
            namespace: reference.text_at(&["namespace"]).to_owned(),
            selector: LabelSelector::of_object(reference.at(&["selector"])),
            required: reference.text_at(&["parameterNotFoundAction"]) == "Deny",
        });
        Some(Binding {
            name: name_of(record).to_owned(),
            policy: spec.text_at(&["policyName"]).to_owned(),
            criteria: spec.at(&["matchResources"]).map(Criteria::of_policy),
            param_ref,
            deny: has("Deny"),
            warn: has("Warn"),
            audit: has("Audit"),
            actions: spec.list_at(&["validationActions"]).to_vec().into(),
            modified: record.modified,
        })
    }
}
